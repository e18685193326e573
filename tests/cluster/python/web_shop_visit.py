"""Runs examples/python/web_shop.py under gunicorn, and uses it over HTTP."""

import json
import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection

ADA = {"email": "Ada@Example.com", "password": "secret"}


def send(port, method, path, body=None, token=""):
    with closing(HTTPConnection("127.0.0.1", port, timeout=120)) as connection:
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        connection.request(method, path, body and json.dumps(body), headers)
        reply = connection.getresponse()
        return reply.status, json.load(reply)


@contextmanager
def serve(session_ttl_s):
    # The server replaces each worker after a few requests, so it keeps forking.
    options = ["--preload", "--workers=3", "--max-requests=8", "--timeout=120", "--no-control-socket"]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        server = subprocess.Popen(
            [sys.executable, "-m", "gunicorn", *options, f"--bind=fd://{listener.fileno()}", "web_shop:app"],
            pass_fds=[listener.fileno()],
            env=os.environ | {"SESSION_TTL_S": str(session_ttl_s)},
        )
    try:
        yield partial(send, port)
    finally:
        server.terminate()
        server.wait()
    assert server.returncode == 0


def concurrently(request, arguments):
    with ThreadPoolExecutor(3) as pool:
        return [status for status, _ in pool.map(request, arguments)]


def log_in(call):
    spellings = ["Ada@Example.com", "ada@example.com", "ADA@EXAMPLE.COM"]
    statuses = concurrently(lambda email: call("POST", "/customers", ADA | {"email": email}), spellings)
    assert sorted(statuses) == [201, 409, 409], statuses
    assert call("POST", "/session", ADA | {"password": "guess"})[0] == 401
    assert call("POST", "/session", ADA | {"email": "eve@example.com"})[0] == 401
    assert call("POST", "/session", {"email": None})[0] == 400
    assert call("GET", "/session", token="guess")[0] == 401
    return call("POST", "/session", ADA | {"email": "aDA@eXAMPLE.com"})[1]["token"]


def check_catalogue(call):
    def ids(path):
        status, page = call("GET", path)
        assert status == 200, page
        rest = ids(f"{path.split('&page=')[0]}&page={page['next']}") if page["next"] else []
        return [product["id"] for product in page["products"]] + rest

    def offer(name, description, tags, price):
        product = {"name": name, "description": description, "tags": tags, "price": price}
        assert call("POST", f"/products/{name.lower()}", {"product": product, "stock": 2})[0] == 201
        assert name.lower() in ids(f"/search?q={name}"), "any worker finds a new product at once"

    offer("Desk", "For a lamp & more lamps", ["office", "oak"], "100")
    offer("Lamp", "Red and dimmable, with a long arm of steel", ["light", "office"], "19.90")
    for number in range(11):
        offer(f"Vase{number}", "Of glass", ["glass"], number)
    assert ids("/tags/office") == ids("/search?q=lamps") == ["lamp", "desk"]
    assert ids("/search?q=lamp+-red") == ids("/search?q=lamp&tag=oak&tag=glass") == ["desk"]
    assert ids("/tags/glass?") == [f"vase{number}" for number in range(11)]
    assert sorted(ids("/search?q=glass")) == sorted(ids("/tags/glass?"))
    assert call("GET", "/tags/light")[1]["products"] == [{"id": "lamp", "name": "Lamp", "price": "19.90"}]
    page = call("GET", "/search?q=lamp")[1]
    excerpt = "For a <mark>lamp</mark> &amp; more <mark>lamps</mark>"
    assert (page["total"], page["products"][1]["highlights"]) == (2, {"description": excerpt}), page


def check_orders(call):
    def order(number):
        return call("PUT", f"/orders/{number}", {"product": "lamp"})

    statuses = concurrently(order, range(4))
    assert sorted(statuses) == [200, 200, 409, 409] and concurrently(order, range(4)) == statuses, statuses


def main():
    with serve(session_ttl_s=3600) as call:
        token = log_in(call)
        check_catalogue(partial(call, token=token))
        check_orders(partial(call, token=token))
    with serve(session_ttl_s=0.2) as call:
        brief, deadline = call("POST", "/session", ADA)[1]["token"], time.monotonic() + 120
        while call("GET", "/session", token=brief)[0] != 401:
            assert time.monotonic() < deadline, "the session doesn't expire"
            time.sleep(0.2)
        assert [call(method, "/session", token=token)[0] for method in ["GET", "DELETE", "GET"]] == [200, 200, 401]


if __name__ == "__main__":
    main()
