"""Files that a web server forbids are skipped, and the others are read."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from map_reduce import Files, Options, ServerInterface


class AnswerWithStatus(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(int(self.path[1:]))
        self.send_header("Content-Range", "bytes 0-0/1")
        self.end_headers()
        self.wfile.write(b"a")


web = ThreadingHTTPServer(("127.0.0.1", 0), AnswerWithStatus)
threading.Thread(target=web.serve_forever, daemon=True).start()
files = Files(*(f"http://127.0.0.1:{web.server_port}/{status}" for status in (206, 400, 401, 403)))
with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(server.read(files, options=Options(on_bad_record="skip:3")).collect())
