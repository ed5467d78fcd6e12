"""Sets up nginx in the folder `nginx` of the current directory, without any of the machine's own configuration."""

import os
import shutil
import subprocess
from pathlib import Path

CERTIFICATE = "nginx/site.pem"


def prepare(http, address):
    """Returns the command that runs nginx with this `http` block. `site.pem` and `site.key` are valid for the IP address."""
    program = shutil.which("nginx", path=os.environ["PATH"] + ":/usr/sbin")
    assert program, "nginx is not on the PATH"
    os.mkdir("nginx")
    request = f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -out {CERTIFICATE}
        -keyout nginx/site.key -addext subjectAltName=IP:{address} -addext basicConstraints=CA:FALSE"""
    subprocess.run(request.split(), check=True, capture_output=True)
    folders = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    user = "user root;" if os.getuid() == 0 else ""
    main = f"{user} daemon off; pid pid; events {{}} http {{ access_log access.log; {folders}\n{http}\n}}"
    Path("nginx/nginx.conf").write_text(main)
    return [program, "-p", os.path.abspath("nginx"), "-c", "nginx.conf", "-e", "stderr"]
