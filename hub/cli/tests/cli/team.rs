//! A team's day, using only the lines that the commands print: the set-up, colleagues, sample sheets and pipelines.

use super::*;
use std::io::Write;
use std::os::unix::process::CommandExt;

/// Returns a shell that runs `line` in a person's folder, with `forge` on its path.
fn shell(home: &Home, line: &str) -> Command {
    let folder = Path::new(env!("CARGO_BIN_EXE_forge")).parent().expect("the binary is in a folder");
    let mut command = Command::new("sh");
    command.env_clear().env("PATH", format!("{}:/usr/bin:/bin", folder.display())).env("USER", "anna");
    command.env("FORGE_CONFIG_DIR", home.path("contexts")).env("XDG_DATA_HOME", home.path("data"));
    command.args(["-ec", line]).current_dir(home.0.path()).stdin(Stdio::null());
    command
}

fn sh(home: &Home, line: &str) -> Output {
    let output = shell(home, line).output().expect("the shell starts");
    let text = |bytes| String::from_utf8(bytes).expect("the output is UTF-8");
    Output {
        code: output.status.code().expect("the shell exits"),
        stdout: text(output.stdout),
        stderr: text(output.stderr),
    }
}

/// Starts a daemon, and returns the line that says that it is ready.
fn daemon(home: &Home, line: &str) -> (Running, Value) {
    let mut child = shell(home, &format!("exec env {line}"))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("the shell starts");
    let mut running = Running { stdout: BufReader::new(child.stdout.take().expect("stdout is piped")), child };
    let ready = running.line();
    (running, ready)
}

/// Starts a hub, and an agent that has these `variables`.
fn start(home: &Home, variables: &str) -> [Running; 2] {
    let (hub, ready) = daemon(home, "forge hub start --listen 127.0.0.1:0 -o json");
    let line = ready["agent_command"].as_str().expect("a new hub prints the next command");
    [hub, daemon(home, &format!("{variables} {line} --data agent --hostname node7 --sandbox auto")).0]
}

#[test]
fn colleague_joins_with_one_line_and_names_mean_their_own_jobs() {
    let anna = Home::new();
    let ben = Home::new();
    let [hub, _agent] = start(&anna, "");
    let invitation = anna.run(&["invite", "ben"]).with(0).stdout;
    sh(&ben, &format!("{} forge join", &invitation[..200])).with(2).and_error("incomplete");
    sh(&ben, &invitation).with(0);
    sh(&Home::new(), &invitation).with(6).and_error("already been used");
    anna.run(&["invite", "ben"]).with(2).and_error("--again");
    ben.run(&["invite", "eve"]).with(6);
    assert!(!ben.run(&["context", "list", "--current"]).with(0).stdout.contains("fk_"));
    let table = sh(&ben, "forge run --group nightly --each n=1 -- true").with(0).stdout;
    assert!(table.contains("node7"), "{table}");
    sh(&anna, "forge jobs --group nightly").with(0).and_error("add --owner NAME");
    assert_eq!(sh(&anna, "forge jobs --group nightly --owner ben -o id").stdout.lines().count(), 1);

    for home in [&anna, &ben] {
        sh(home, "forge run --name sim --open -- true").with(0);
    }
    sh(&anna, "forge cancel sim; forge cancel --name sim").with(0);
    assert_eq!(hub.stop_with("-TERM"), Some(0));
    let (_hub, ready) = daemon(&anna, "forge hub start -o json");
    assert_eq!(ready.get("agent_command"), None);
    // Ben's jobs remain his with a new key.
    sh(&ben, &sh(&anna, "forge key revoke ben >&2; forge invite ben").with(0).stdout).with(0);
    let [hers, his] = [&anna, &ben].map(|home| home.json(&["job", "show", "sim"]));
    assert_eq!(
        json!([hers["owner"], hers["state"], his["owner"], his["open"]]),
        json!(["anna", "cancelled", "ben", true])
    );
    assert_eq!(sh(&anna, "forge jobs --owner ben -o id").stdout.lines().count(), 2);
}

#[test]
fn team_sees_its_machines_and_no_credits_or_trust_levels() {
    let anna = Home::new();
    let ben = Home::new();
    let _daemons = start(&anna, "");
    sh(&ben, &anna.run(&["invite", "ben"]).with(0).stdout).with(0);
    let about_machines = ["run --each n=1,2 -- true", "agent list", "agent show node7", "usage"];
    let others = [
        "jobs",
        "job show last",
        "jobs --summary",
        "explain last",
        "submit --dry-run monte_carlo model=pi samples=1000",
        "submit monte_carlo model=pi samples=1000 --each seed=1,2",
        "project show default",
        "project show --quota default",
    ];
    for home in [&anna, &ben] {
        for command in about_machines.iter().chain(&others) {
            let shown = sh(home, &format!("forge {command} 2>&1")).with(0).stdout.to_lowercase();
            assert!(!["credit", "trust", "probation"].iter().any(|word| shown.contains(word)), "{command}: {shown}");
            assert!(shown.contains("node7") || others.contains(command), "{command}: {shown}");
        }
    }
}

#[test]
fn removals_name_what_they_end_and_never_guess() {
    let anna = Home::new();
    let christina = Home::new();
    let _daemons = start(&anna, "");
    sh(&christina, &anna.run(&["invite", "christina"]).with(0).stdout).with(0);
    sh(&christina, "forge run --name tmp-keep --open -- true; forge cancel --name tmp").with(0);
    sh(&christina, "! forge cancel tmp").with(0).and_error("did you mean `tmp-keep`?");
    sh(&anna, "! forge key revoke chris").with(0).and_error("did you mean `christina`?");
    sh(&anna, "! forge user remove anna").with(0).and_error("last administrator");
    sh(&anna, "forge user remove christina --dry-run").with(0).and_error("tmp-keep");
    sh(&anna, "forge key revoke christina").with(0).and_error("still has 1 unfinished job");
    sh(&anna, "forge user remove christina").with(0).and_error("tmp-keep");
    assert_eq!(anna.json(&["jobs"])["data"][0]["state"], "cancelled");

    let laptop = Home::new();
    let invited = anna.json(&["invite", "self"]);
    sh(&laptop, invited["command"].as_str().expect("a line")).with(0);
    let thief = laptop.run(&["invite", "thief", "--operator"]).with(0).stdout;
    anna.run(&["key", "revoke", invited["id"].as_str().expect("an ID")]).with(0);
    sh(&laptop, &thief).with(6);

    let revoke = "forge invite revoke $(forge invite list -o id)";
    sh(&anna, revoke).with(0).and_error("node7");
    sh(&anna, &format!("forge run -- true; {revoke} --with-agents")).with(0).and_error("removed 1 agent");
    assert_eq!(anna.json(&["agent", "show", "node7"])["trust_level"], "removed");
}

/// Sends a request to a URL on loopback, and returns the whole response.
fn http(method: &str, url: &str, headers: &str) -> String {
    let (host, path) = url.trim_start_matches("http://").split_once('/').expect("the URL has a path");
    let (_, port) = host.split_once(':').expect("the URL has a port");
    let mut connection = std::net::TcpStream::connect(format!("127.0.0.1:{port}")).expect("the gateway listens");
    write!(connection, "{method} /{path} HTTP/1.1\r\nHost: {host}\r\n{headers}Connection: close\r\n\r\n")
        .expect("a request");
    std::io::read_to_string(connection).expect("a response")
}

#[test]
fn dashboard_opens_on_loopback_only_for_its_user_and_their_link() {
    let home = Home::new();
    let _daemons = start(&home, "");
    let (_gateway, ready) = daemon(&home, "forge dashboard -o json");
    let link = ready["url"].as_str().expect("a link");
    let (base, _) = link.split_once("/open/").expect("the link has a secret");
    // A cookie for 127.0.0.1 would reach every other local port.
    let opened = http("GET", link, "");
    assert!(!opened.contains("set-cookie"), "{opened}");
    let own_link = opened.lines().find_map(|line| line.strip_prefix("refresh: 0; url=")).expect(&opened);
    assert!(own_link.contains(".forge.localhost:"), "{own_link}");
    let entered = http("GET", own_link, "");
    assert!(!entered.contains("Domain="), "{entered}");
    let cookie = entered.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next()).expect(&entered);
    let cookie = format!("Cookie: {cookie}\r\n");
    let page = http("GET", &format!("{base}/agents"), &cookie);
    assert!(page.contains("node7") && !page.contains("fk_"), "{page}");
    for (method, path, headers, status) in [
        ("GET", "/agents", String::new(), " 403 "),
        ("GET", "/open/guess", String::new(), " 403 "),
        ("GET", "/v1/keys", cookie.clone(), " 401 "),
        ("POST", "/settings", format!("{cookie}Sec-Fetch-Site: same-site\r\n"), " 403 "),
        ("POST", "/settings", format!("{cookie}Sec-Fetch-Site: same-origin\r\n"), " 303 "),
    ] {
        let response = http(method, &format!("{base}{path}"), &headers);
        assert!(response[..13].ends_with(status), "{method} {path}: {response}");
    }

    if !rustix::process::geteuid().is_root() {
        return forge_test_support::skip("connecting as another user requires root");
    }
    let socket = base.replace("http://", "/dev/tcp/").replace(':', "/");
    let script = format!("exec 3<>{socket}; printf 'GET /agents HTTP/1.0\r\n{cookie}\r\n' >&3; cat <&3");
    let is_served =
        |uid| !Command::new("/bin/bash").args(["-c", &script]).uid(uid).output().expect("bash").stdout.is_empty();
    assert_eq!([0, 65534].map(is_served), [true, false]);
}

#[test]
fn each_step_of_a_pipeline_gets_only_the_files_of_its_sample() {
    let home = Home::new();
    let elsewhere = Home::new();
    let _daemons = start(&home, "");
    sh(&elsewhere, "for f in a1 a1.idx a2 b1 b1.idx c1 c1.idx a.bed b.bed c.bed; do echo $f > $f; done").with(0);
    let sheet = "id,r1,r2\na,@a1,@a2\nb,@b1,\nc,@c1,\n".replace('@', &elsewhere.path(""));
    std::fs::write(home.path("samples.csv"), sheet).expect("the sheet is written");
    let align =
        format!("--name align --each samples.csv --input {{r1}} {{r1}}.idx {{r2}} {}", elsewhere.path("{id}.bed"))
            + " --stdout {id}.bam -- sh -c 'cat $1 $1.idx $2 *.bed; [ {id} != c ]' sh {r1} {r2}";
    let preview = sh(&home, &format!("forge run --dry-run {align}")).with(0).stdout;
    assert!(preview.contains("[ b != c ]") && preview.contains("in 10 local files"), "{preview}");
    home.run(&["job", "show", "last"]).with(5);

    sh(&home, &format!("forge run --detach {align}")).with(0);
    let gathered = sh(&home, "forge run --after-any align=. -- sh -c 'echo $(cat *)'").with(0).stdout;
    assert_eq!(gathered, "a1 a1.idx a2 a.bed b1 b1.idx b.bed\n");
    sh(&home, "forge run --each align: -- true").with(2).and_error("--after-any");
    for each in ["align: --input align:{id}.bam", "'f=@align:*.bam'"] {
        let line = format!("forge run --after-any align --each {each} -- ls >&2; forge logs last --raw");
        assert_eq!(sh(&home, &line).with(0).stdout, "a.bam\nb.bam\n", "{each}");
    }
    sh(&home, "forge run --after-any align --each id=a,c --input align:{id}.bam -- ls").with(3).and_error("\"c.bam\"");

    sh(&home, "forge run --name bait --each f=/etc/passwd -- true; forge run --each bait: --input {f} -- true")
        .with(2)
        .and_error("is absolute");
    sh(&home, "touch k=1_m=2; forge run --each k=1 --each m=2 --input k={k}_m={m} -- cat k=1_m=2").with(0);
}

#[test]
fn task_gets_the_software_of_its_agent_but_not_the_credentials() {
    let home = Home::new();
    let module = Home::new();
    sh(&module, "umask 022; chmod 755 .; mkdir -p bin share perl keys; echo grid > share/x; echo lib > perl/x").with(0);
    sh(&module, "umask 022; mkdir app; echo TOKEN=1 > app/.env").with(0);
    let variables =
        "PATH=@bin:$PATH R_LIBS=@app X_ROOT=@ X_DATA=@share PERL5LIB=@perl X_KEYS=@keys X_TOKEN=/usr/share/s3cret";
    let _daemons = start(&home, &variables.replace('@', &module.path("")));
    let line = "forge run -- sh -c 'cat $X_DATA/x $PERL5LIB/x; env | grep -o -E \"^X_[A-Z]*|AGENT_TOKEN\" | sort'";
    assert_eq!(sh(&home, line).with(0).stdout, "grid\nlib\nX_DATA\nX_ROOT\n");
    if home.json(&["agent", "show", "node7"])["commands"]["unconfined"] == false {
        sh(&home, "forge run -- sh -c 'cat $R_LIBS/.env'").with(1);
    }
}

#[test]
fn reuse_runs_only_what_has_changed_and_says_why() {
    let home = Home::new();
    let _daemons = start(&home, "");
    // This closure runs a two-step pipeline on the given samples. It returns those that were computed rather than
    // reused, and the hub's explanation of why.
    let pipeline = |samples: &str| {
        let align = "--set unnumbered --input {s}.fq step.sh --stdout {s}.bam -- sh step.sh {s}";
        let job = sh(&home, &format!("forge run --detach -o id --name align --reuse align --each s={samples} {align}"))
            .with(0)
            .stdout;
        let merged =
            sh(&home, "forge run --name merge --reuse merge --after align=. -- sh -c 'cat *.bam'").with(0).stdout;
        assert_eq!(merged.lines().count(), samples.split(',').count(), "{merged}");
        let ran: String = merged.lines().filter_map(|line| line.strip_suffix(job.trim())).collect();
        (ran, home.json(&["explain", "align"])["reuse"][1].as_str().unwrap_or_default().to_owned())
    };
    sh(&home, "touch a.fq b.fq c.fq; echo 'echo $1$FORGE_JOB' > step.sh").with(0);
    assert_eq!(pipeline("b,c").0, "bc");
    sh(&home, "touch b.fq; echo more > c.fq").with(0);
    assert_eq!(pipeline("b,c"), ("c".into(), "task 1: the input `c.fq` has changed".into()));
    let earlier = sh(&home, "forge jobs -o id | xargs").with(0).stdout;
    assert_eq!(pipeline("a,b,c"), ("a".into(), "task 0: no earlier task has these parameters".into()));
    sh(&home, &format!("forge job delete --yes {earlier}")).with(0);
    assert_eq!(pipeline("c,a,b").0, "");
    assert_eq!(home.json(&["job", "show", "merge"])["progress"]["reused"], 1);
    sh(&home, "forge job result align --save out; test -s out/b.bam; echo ': $FORGE_SEED' >> step.sh").with(0);
    assert_eq!(pipeline("a,b,c").0, "abc");
    assert_eq!(pipeline("a,c,b").0, "", "they cannot see their numbers");

    sh(&home, "forge run --name align --reuse align -- false").with(1);
    assert_eq!(pipeline("a,c,b").0, "", "a run without results is passed over");
    let numbered = "forge run --name own --reuse own --each s=$s -- true";
    sh(&home, &format!("for s in a,b,c a,c,b; do {numbered}; done")).with(0);
    let reason = "tasks 1, 2: the task number has changed, and the job is not `unnumbered`";
    assert_eq!(home.json(&["explain", "own"])["reuse"][1], reason);
    assert_eq!(sh(&home, "forge run --set unnumbered -- sh -c 'echo $FORGE_TASK$FORGE_SEED'").with(0).stdout, "\n");
    let limited = "forge run --name m --reuse m --each m=$m --memory {m} -- printenv FORGE_PARAM_m";
    sh(&home, &format!("for m in 100MiB 200MiB; do {limited}; done")).with(0);
    assert_eq!(home.json(&["explain", "m"])["reuse"].as_array().map(Vec::len), Some(2));

    // Task 0 succeeds with the old script, and a retry with a new script takes over its result. A run that reuses the
    // retry must notice that this result came from the old script, and compute it again.
    let run = "forge run --name fit --reuse fit --each n=0,1 --input fit.sh -- sh fit.sh {n}";
    sh(&home, &format!("echo 'exit $1' > fit.sh; {run}")).with(3);
    sh(&home, &format!("echo true > fit.sh; forge job retry fit --failed --input fit.sh; {run}")).with(0);
    assert_eq!(home.json(&["explain", "fit"])["reuse"][1], "task 0: the input `fit.sh` has changed");
}

#[test]
fn volume_is_seen_only_on_request_and_written_only_if_both_sides_say_so() {
    let home = Home::new();
    let shared = Home::new();
    sh(&shared, "umask 0; chmod 755 .; mkdir ref out; echo ACGT > ref/genome").with(0);
    let volumes = "--volume ref=@ref --volume out=@out:rw".replace('@', &shared.path(""));
    let _daemons = start(&home, &format!("sh -c 'exec env \"$@\" {volumes}' -"));
    sh(&home, &format!("forge run --volume ref --volume out:rw -- cp ref/genome {}", shared.path("out"))).with(0);
    assert_eq!(sh(&shared, "cat out/genome").stdout, "ACGT\n");
    sh(&home, "forge run --volume ref:rw -- true").with(2).and_error("--volume ref=PATH:rw");
    sh(&home, "forge run --volume out:rw --output out/x -- true").with(2).and_error("is in a volume");
    sh(&home, "forge agent run --data agent --allow-project p --volume all=.").with(2).and_error("must not see");
    sh(&shared, "ln -s ../ref out/current; ln -s out/current alias").with(0);
    let nested =
        format!("forge agent run --data agent --allow-project p {volumes} --volume a={}", shared.path("alias"));
    sh(&home, &nested).with(2).and_error("inside a writable volume");
    // A service would restart this agent through the link, which a task could replace.
    let link = shared.path("out/forge");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_forge"), &link).expect("create a link");
    let linked = format!("{link} agent run --data agent --allow-project p {volumes}");
    sh(&home, &linked).with(2).and_error(&format!("would let tasks change {link}"));
    if home.json(&["agent", "show", "node7"])["commands"]["unconfined"] == false {
        sh(&home, "forge run --volume out -- rm out/genome").with(1);
        sh(&home, &format!("forge run --volume out -- cat {}", shared.path("ref/genome"))).with(1);
    }
}

#[test]
fn printed_commands_lead_people_and_machines_to_a_hub_that_has_moved() {
    let home = Home::new();
    drop(start(&home, ""));
    let (_hub, ready) = daemon(&home, "forge hub start --listen 127.0.0.2:0 -o json");
    home.run(&["context", "set", "--url", ready["url"].as_str().expect("a hub has a URL")]).with(0);
    home.wait_for(&["cluster", "status"], "the new address", |cluster| cluster.to_string().contains("127.0.0.2"));
    let line = home.run(&["invite", "--agent"]).with(0).stdout;
    let known = home.json(&["agent", "show", "node7"]);
    let (_agent, ready) = daemon(&home, &format!("{} --data agent --time-limit 3m", line.trim()));
    assert_eq!(ready["agent"], known["id"]);
}

#[test]
fn missing_disk_does_not_lead_to_a_second_hub() {
    let home = Home::new();
    let line = "forge hub start --data disk --listen 127.0.0.1:0 -o json";
    drop(daemon(&home, line));
    sh(&home, &format!("mv disk unmounted; timeout 60 {line}")).with(8).and_error("forge context remove team");
    sh(&home, "forge context remove team").with(0);
    assert!(daemon(&home, line).1["agent_command"].is_string());
}
