"""Just enough of S3, in memory, for blobs that need no multipart upload."""

import http.server
import re
import sys
import threading

PORT = 9000
SETTINGS = f'[blobs]\nbucket = "forge"\nendpoint = "http://127.0.0.1:{PORT}"\n'


class Store(http.server.ThreadingHTTPServer):
    """An object store that answers 503 while it `is_away`."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", PORT), Handler)
        self.objects = {}
        self.is_away = False
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request, client_address):
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)


class Handler(http.server.BaseHTTPRequestHandler):
    def serve(self):
        objects = self.server.objects
        key = self.path.partition("?")[0]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.server.is_away:
            self.respond(503)
        elif self.command == "PUT":
            objects[key] = body
            self.respond(200)
        elif self.command == "DELETE":
            objects.pop(key, None)
            self.respond(204)
        elif "list-type" in self.path:
            self.respond(200, b"<ListBucketResult></ListBucketResult>")
        elif key in objects:
            self.send_object(objects[key])
        else:
            self.respond(404)

    do_DELETE = do_GET = do_HEAD = do_PUT = serve

    def send_object(self, contents):
        wanted = re.match(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if not wanted:
            return self.respond(200, contents)
        first = int(wanted[1])
        last = min(int(wanted[2] or len(contents)), len(contents) - 1)
        self.respond(206, contents[first : last + 1], f"bytes {first}-{last}/{len(contents)}")

    def respond(self, status, body=b"", content_range=None):
        self.send_response_only(status)
        self.send_header("Content-Length", len(body))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        if content_range:
            self.send_header("Content-Range", content_range)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)
