"""Inputs and outputs on web servers and in buckets, against SeaweedFS."""

import json
import random
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import urllib3
from cluster import WAIT_SECONDS_MAX, free_ports, wait_until

SECRET = "never-leaves-the-client"


@pytest.mark.needs("weed")
def test_files_come_from_urls_and_go_to_a_bucket_without_their_credentials(lab, tmp_path):
    names = [f"{server}.port{kind}" for server in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True)) | {"s3.port.iceberg": 0, "s3.port.lance": 0}
    user = {"name": "a", "credentials": [{"accessKey": "a", "secretKey": SECRET}], "actions": ["Read", "Write", "List"]}
    Path("users.json").write_text(json.dumps({"identities": [user]}))
    flags = " ".join(f"-{name}={port}" for name, port in ports.items()) + " -volume.max=20 -master.volumeSizeLimitMB=64"
    lab.spawn("weed", f"weed server -dir={tmp_path} -ip=127.0.0.1 -s3 -s3.config={tmp_path}/users.json {flags}".split())
    s3 = f"http://127.0.0.1:{ports['s3.port']}"
    web, large = f"http://127.0.0.1:{ports['filer.port']}/buckets/lab", random.randbytes(9 << 20)

    def request(method, url, body=None):
        # The timeout is long because an abandoned upload can still finish, and change its object's version.
        retries = urllib3.Retry(600, backoff_factor=0.1, backoff_max=0.2)
        return urllib3.request(method, url, body=body, retries=retries, timeout=WAIT_SECONDS_MAX)

    wait_until(lambda: request("PUT", f"{web}/in/b.fq", large).status < 300 and request("GET", s3).status < 500)
    request("PUT", f"{web}/ref/x/y", b"ref ")
    Path("samples.csv").write_text(f"id,bed\na,{web}/ref/x/y?token={SECRET}\nb,\n")
    forge = f"AWS_ENDPOINT_URL={s3} AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY={SECRET} forge"
    run = f"{forge} run --each samples.csv --input s3://lab/ref s3://lab/in/{{id}}.fq {{bed}} --stdout {{id}}.out"
    run += " --save s3://lab/out -- sh -c 'cat ref/x/y $0 {id}.fq' {bed}"
    assert "s3://lab/in/a.fq: no such object" in lab.sh(run, 1)
    for contents, copied in ((b"one", "4 remote files"), (b"two", "1 remote file")):
        request("PUT", f"{web}/in/a.fq", contents)
        assert copied in lab.sh(f"{run} 2>&1")
        assert request("GET", f"{web}/out/a.out").data == b"ref ref " + contents
    assert request("GET", f"{web}/out/b.out").data == b"ref " + large
    request("PUT", f"{web}/out/a.out", b"precious")
    assert "1 file could not be saved" in lab.sh(f"{forge} job result last --save s3://lab/out", 1)
    lab.sh(f"{forge} run --output d --save s3://lab/out -- sh -c 'mkdir d; echo x > d/file; ln -s file d/link'")
    assert request("GET", f"{web}/out/d/link").data == b"x\n"
    lab.kill("weed")
    # grep fails if the agent deletes a task's folder meanwhile. The sample sheet shows that the search works.
    search = f"cd {lab.folder}; grep -rl {SECRET} n1 a1 cache {tmp_path}/samples.csv || true"
    assert lab.sh(search) == f"{tmp_path}/samples.csv\n"


def test_failed_multipart_upload_is_aborted(lab):
    aborted = []

    class RejectsParts(BaseHTTPRequestHandler):
        def answer(self, status, body=b""):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self):
            self.answer(200, b"<ListBucketResult/>")

        def do_POST(self):
            self.answer(200, b"<InitiateMultipartUploadResult><UploadId>7</UploadId></InitiateMultipartUploadResult>")

        def do_PUT(self):
            self.answer(403)

        def do_DELETE(self):
            aborted.append(self.path)
            self.answer(204)

    with ThreadingHTTPServer(("127.0.0.1", 0), RejectsParts) as server:
        threading.Thread(target=server.serve_forever).start()
        forge = f"AWS_ENDPOINT_URL=http://127.0.0.1:{server.server_port} AWS_SKIP_SIGNATURE=true forge"
        try:
            # Two parts are sent at a time, so with three, the failure comes while the file is still being read.
            said = lab.sh(f"{forge} run --stdout large --save s3://lab/out -- head -c {17 << 20} /dev/zero", 125)
        finally:
            server.shutdown()
    assert "1 file could not be saved" in said
    assert aborted == ["/lab/out/large?uploadId=7"]
