# What the examples of the manual take for granted. `<!-- test: given NAME -->` calls the function NAME in the reader's
# shell; see ../pages.py. $NETWORK is three bytes of a loopback address, and $STATE is a folder for the test's own files.

tests=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")

# ---- Building blocks ----

# given FUNCTION: calls it, and ends the shell at its first error.
given() {
    set -e
    "$1"
    set +e
}

# stand_in TEXT SHELL_CODE: replaces a made-up ID, host or path in the rest of the page's commands.
stand_in() {
    printf '%s\t%s\n' "$1" "$2" >> "$STATE/stand-ins"
}

# eventually COMMAND…: repeats it until it succeeds. The reader has a deadline.
eventually() {
    until "$@"; do sleep 0.1; done
}

# prints PATTERN COMMAND…: succeeds if the command's output matches.
prints() {
    grep -qE "$1" <<< "$("${@:2}")"
}

# field PATH: prints a part of the JSON document on stdin, such as `['data'][0]['id']`.
field() {
    python3 -c "import json, sys; print(json.load(sys.stdin)$1)"
}

# serve COMMAND…: leaves a server running, as in another terminal, and prints its output once it is ready.
serve() {
    server_log=$(mktemp -p "$STATE")
    env "$@" > "$server_log" 2>&1 &
    server=$!
    until grep -qE '"ready": ?true|^ node n|Next: |adds a colleague' "$server_log"; do
        kill -0 $server || { cat "$server_log"; return 1; }
        sleep 0.05
    done
    cat "$server_log"
}

# printed_token: prints the enrolment token that `forge hub start` has shown.
printed_token() {
    grep -ohE 'fa_[[:alnum:]_-]{20,}' "$STATE"/tmp.* | head -n 1
}

# program NAME SCRIPT: installs a shell script on the PATH, in place of the reader's own program.
program() {
    printf '#!/bin/sh\n%s\n' "$2" > "$STATE/../bin/$1"
    chmod +x "$STATE/../bin/$1"
}

# machine N: the next commands run on hubN.example.org.
machine() {
    stand_in 0.0.0.0 "$NETWORK.2$1"
    stand_in "hub$1.example.org" "$NETWORK.2$1"
    stand_in DIR "node$1"
}

# ---- Hubs and agents ----

stand_in 'forge dev' 'forge dev --listen 127.0.0.1:0'

dev_hub() {
    serve forge dev --listen 127.0.0.1:0 --agents 1 --cpus 16
}

plain_dev_hub() {
    serve forge dev --listen 127.0.0.1:0
}

# `cargo run` has built the binary under test, and tells it who has started it.
built_by_cargo() {
    stand_in 'cargo run --' "CARGO=cargo $FORGE"
}

dev_url() {
    stand_in http://127.0.0.1:7400 "$(grep -oE 'http://[0-9.:]+' "$server_log" | head -n 1)"
}

# A clone in which the demo has run. Nothing is installed, and compiling Rust fails.
only_demo_build() {
    mkdir -p target/debug "$STATE/broken"
    ln -s "$FORGE" target/debug/forge
    mkdir hub/python
    cp -r "$tests"/../../hub/python/{develop.sh,forge_hub,pyproject.toml} hub/python
    for program in cargo rustc forge; do
        ln -s /bin/false "$STATE/broken/$program"
    done
    PATH=$STATE/broken:$PATH
    unset CARGO_TARGET_DIR FORGE PYTHONPATH
}

own_address() {
    stand_in 'forge hub start' "forge hub start --listen $NETWORK.21:7400"
    stand_in fa_… '$(printed_token)'
}

pasted_line() {
    serve FORGE_AGENT_TOKEN="$(printed_token)" forge agent run --allow-project default
}

team_hub() {
    serve forge hub start --data node1 --listen "$NETWORK.21:7400"
    hub=$server
    cp node1/ca.pem .
    printed_token > token
    export FORGE_AGENT_TOKEN_FILE=$PWD/token
    machine 1
}

stopped_hub() {
    team_hub
    kill $hub
    wait $hub
    for number in 1 2 3; do
        stand_in 10.1.0.$number "$NETWORK.3$number"
    done
}

team_agent() {
    serve forge agent run --allow-project default --hostname node17 --cpus 16 --memory 64GiB
    stand_in a37 "$(forge agent list -o id | tail -n 1)"
}

ocean_project() {
    forge project set default --name ocean
}

lab_provider() {
    forge provider create lab
    forge invite --provider lab -o id > token
}

rest_variables() {
    FORGE_URL=$(grep -oE 'http://[0-9.:]+' "$server_log" | head -n 1)
    FORGE_KEY=$(forge context list --current --show-key -o json | field "['key']")
}

client_generator() {
    PATH=$PATH:$(dirname "$("$tests/../python" "$tests/../description/requirements-client.txt")")
}

first_machine() {
    machine 1
}

second_machine() {
    serve forge hub start --data node1
    cp node1/ca.pem .
    forge context set operator --url "https://$NETWORK.21:7400" --ca ca.pem --key "$(cat node1/admin.key)"
    forge project credits default 1000000
    stand_in TOKEN "$(forge invite --node -o id)"
    machine 2
}

agent_machine() {
    forge invite --provider acme -o id > token
    stand_in DIR agent
}

replacement_machine() {
    kill $hub
    wait $hub
    machine 4
}

service_key() {
    stand_in fk_… "$(forge key create ci --project ocean -o json | field "['key']")"
}

operator_context() {
    forge context set operator --url "https://$NETWORK.21:7400" --ca ca.pem --key "$(cat node1/admin.key)"
}

acme_provider() {
    forge provider create acme
}

acme_key() {
    stand_in fk_… "$(forge key create test --provider acme -o json | field "['key']")"
}

campus_key() {
    stand_in hub.example.org "$NETWORK.21"
    stand_in fk_… "\$(forge key create test --provider campus -o json | field \"['key']\")"
}

# The provider `acme` has credits to pay out.
earnings() {
    serve forge agent run --data anchor --token-file <(forge invite --provider acme --anchor -o id)
    forge ledger prices --set 9999
    forge cluster set --verification holding_days=0
    until forge payout request acme 3 -o id > payout; do
        forge submit monte_carlo model=pi samples=1e8
    done
    forge payout return "$(cat payout)" --reason 'only a probe'
    stand_in t1900 '$(forge payout list -o id | sort -V | tail -n 1)'
    stand_in t1901 '$(forge payout request acme 0.1 -o id)'
}

interpreters() {
    stand_in DIR agent
    stand_in /opt/analysis/bin/python "$(command -v python3)"
}

secrets() {
    export HF_TOKEN=hf_0123456789
    echo correct-horse > db
    stand_in /etc/forge/db db
    echo 'import os; assert os.environ["HF_TOKEN"]' > train.py
}

volumes() {
    mkdir -m 777 genomes results
    echo ACGT > genomes/hg38.fa
    stand_in /lab/genomes "$PWD/genomes"
    stand_in /lab/results "$PWD/results"
    mkdir analysis
    cd analysis
    printf 'sample\na\nb\n' > samples.csv
    program call 'cp "$1" "$2"'
}

# ---- Other servers ----

http_proxy() {
    serve python3 "$tests/manual/servers.py" proxy "$NETWORK.21" 3128
    stand_in proxy.example.org "$NETWORK.21"
}

reverse_proxy() {
    kill $server
    wait $server
    export XDG_STATE_HOME=$STATE/proxied FORGE_CONFIG_DIR=$STATE/proxied-contexts
    serve python3 "$tests/manual/servers.py" relay "$NETWORK.22" 8443
    stand_in 127.0.0.1 "$NETWORK.22"
    for address in forge.example.org:443 forge.example.org cache.example.org:8443; do
        stand_in $address "$NETWORK.22:8443"
    done
}

new_token() {
    grep -oE 'fa_[[:alnum:]_-]{20,}' "$server_log" > token
}

trace_collector() {
    serve python3 "$tests/manual/servers.py" collector "$NETWORK.21" 4318
    stand_in localhost "$NETWORK.21"
    stand_in "forge job events --trace-to" "exports_traces forge job events --trace-to"
}

# exports_traces COMMAND…: leaves it running, and runs jobs until it has sent a trace.
exports_traces() {
    rm traces
    "$@" &
    until [ -s traces ]; do
        kill -0 $! && forge run -- true || return
    done
}

bucket() {
    local host=$NETWORK.23
    local files=http://$host:8888/buckets/lab
    export AWS_ACCESS_KEY_ID=reader AWS_SECRET_ACCESS_KEY=correct-horse AWS_ENDPOINT_URL=http://$host:8333
    weed server -dir="$STATE" -ip="$host" -s3 -s3.port.iceberg=0 -s3.port.lance=0 -volume.max=20 \
        -master.volumeSizeLimitMB=64 > "$STATE/weed.log" 2>&1 &
    for file in ref.fa reads/a.fq reads/b.fq; do
        eventually curl --silent --fail -X PUT --data ACGT "$files/$file"
    done
    eventually curl --silent "$AWS_ENDPOINT_URL"
    stand_in https://example.org "$files"
    program minimap2 'cat "$2" "$3"'
}

# ---- Jobs ----

finished_job() {
    forge run --label draft=yes --stdout result.txt -- echo "$RANDOM"
    stand_in j1842 "$(forge job show last -o id)"
}

running_job() {
    forge run --detach -- sleep 600
}

# One task fails until `sim.py` is replaced with the version that is left in the folder.
buggy_job() {
    echo 'import sys; 1 / int(sys.argv[1])' > sim.py
    forge run --each n=0,1 --input sim.py -- python3 sim.py {n} || [ $? = 3 ]
    echo 'pass' > sim.py
}

# One task fails unless it has more than the default memory.
starved_job() {
    forge run --each mib=1,2048 -- sh -c 'echo "needs $0 MiB"; test "$FORGE_MEMORY_MIB" -ge "$0"' {mib} || [ $? = 3 ]
}

# The job fails after its first checkpoint.
checkpointed_job() {
    forge cancel last
    forge run --checkpoint state.json -- sh -c 'test -e state.json && exit 1; echo 1 > state.json; exit 85' || [ $? = 1 ]
    stand_in j1841 "$(forge job show last -o id)"
}

# Task 17 has failed once, and is in its second attempt.
retried_task() {
    local script='[ "$0" = 17 ] || exit 0; [ "$FORGE_ATTEMPT" = 2 ] && echo again && sleep 600'
    local job
    job=$(forge run --detach -o id --retries 1 --each n=0..17 -- sh -c "$script" {n})
    eventually prints again forge logs "$job.17"
    stand_in j1842 "$job"
    forge run --detach --label run=7 -- sleep 600
}

simulation_job() {
    scripts
    cp /bin/true sim
    forge run --each rate=0..17 --input sim.py sim -- ./sim {rate}
    stand_in j1842 "$(forge job show last -o id)"
}

failed_pipeline() {
    local first second
    first=$(forge run --detach -o id --open -- false)
    second=$(forge run --detach -o id --after "$first=fits" -- true)
    forge job close "$first"
    forge job wait "$second" || [ $? = 3 ]
    # The retry has to be active when the next step is pointed at it.
    forge agent drain "$(forge agent list -o id)" --reason 'holds the retry'
    stand_in j12 "$first"
    stand_in j13 "$second"
    stand_in j57 '$(forge job show last -o id)'
}

colleague() {
    forge invite anna
}

spare_project() {
    forge project create ocean
}

export_folder() {
    mkdir -p audit
    stand_in /mnt/audit/forge audit
}

cluster_certificate() {
    cp "$(forge context list -o json | field "['data'][0]['ca']")" ca.pem
}

# A new hub has no whole segment to prune, so its log is split by hand.
previous_audit() {
    forge audit export audit/1.forge
    local report
    report=$(forge audit verify audit/1.forge -o json)
    forge project create later
    stand_in blake3:41c7… "$(field "['head']" <<< "$report")"
    stand_in 'export rest.forge' "export rest.forge --from-event $(field "['events'] + 1" <<< "$report")"
}

# ---- Files ----

scripts() {
    echo 'import sys; print(sys.argv)' | tee sim.py > merge.py
    echo 'import sys; open("-".join(["fit", *sys.argv[1:]]) + ".json", "w")' > fit.py
    program solve 'echo "$1"'
}

unused_blob() {
    echo unused > unused.txt
    stand_in blake3:4b1d… "$(forge blob put unused.txt -o id)"
}

matrices() {
    python3 -c 'import numpy; numpy.save("a.npy", numpy.eye(4)); numpy.save("b.npy", numpy.eye(4))'
}

videos() {
    mkdir videos
    ffmpeg -loglevel error -f lavfi -i testsrc=duration=1:size=64x64 -pix_fmt yuv420p videos/holiday.mov
}

clip() {
    ffmpeg -loglevel error -f lavfi -i testsrc2=duration=2.5:size=160x90:rate=24 -f lavfi -i sine=duration=2.5 clip.mov
}

makefile() {
    mkdir model
    printf 'sim:\n\techo built > sim\n' > model/Makefile
}

image_archive() {
    PYTHONPATH=$PYTHONPATH:$tests:$tests/../harness \
        python3 -c 'import software; software.image("model.tar", {"bin/simulate": b"#!/bin/sh\necho $2"}, entrypoint="")'
}

conda_files() {
    echo '{"size": 3}' > map.json
    echo 'dependencies: [jq]' > environment.yml
    echo 'jq --version' > report.sh
}

workflow() {
    mkdir -m 777 workflow
    serve forge agent run --allow-project default --volume "lab=$PWD/workflow:rw"
    cd workflow
    printf 'rule greet:\n    output: "hello.txt"\n    shell: "echo hello > {output}"\n' > Snakefile
}

outdated_workflow() {
    rm hello.txt
}
