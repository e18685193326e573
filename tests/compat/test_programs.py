"""Vault, Patroni and CoreDNS keep working while each node is killed in turn."""

import json
import os
import secrets
import signal
from contextlib import ExitStack, closing, suppress

import dns.exception
import dns.message
import dns.query
import psycopg2

from sandbox import eventually, request
from stores import Kvorum


def test_vault(sandbox):
    store = Kvorum(sandbox)
    first, second = addresses = [f"{host}:18200" for host in sandbox.hosts[:2]]
    servers = []
    for index, address in enumerate(addresses):
        config = {
            "storage": {"etcd": {"address": ",".join(store.urls), "ha_enabled": "true", "request_timeout": "30s"}},
            "listener": {"tcp": {"address": address, "tls_disable": True}},
            "api_addr": f"http://{address}",
            "disable_mlock": True,
        }
        path = sandbox.write(f"vault-{index}.json", config)
        servers.append(sandbox.spawn(f"vault-{index}", "vault", "server", f"-config={path}"))
        servers[-1].until("Vault listens", lambda: request(address, "GET", "/v1/sys/init"))
    keys = request(first, "PUT", "/v1/sys/init", {"secret_shares": 1, "secret_threshold": 1})

    def call(address, method, path, body=None):
        return request(address, method, f"/v1/{path}", body, {"X-Vault-Token": keys["root_token"]})

    for address in addresses:
        call(address, "PUT", "sys/unseal", {"key": keys["keys"][0]})
        eventually("the first server is active", lambda: call(first, "GET", "sys/health"))
    assert not call(second, "GET", "sys/leader")["is_self"]
    call(first, "POST", "sys/mounts/secret", {"type": "kv"})
    written = {"large": {part: "x" * 700_000 for part in "ab"}}
    call(first, "PUT", "secret/large", written["large"])
    for node in store.each_node_killed():
        secret = written[f"small-{node}"] = {"value": secrets.token_hex()}
        eventually("Vault writes", lambda: call(first, "PUT", f"secret/small-{node}", secret) == b"")

    servers[0].kill()
    servers[1].until("the standby has taken over", lambda: call(second, "GET", "sys/health"))
    names = call(second, "LIST", "secret")["data"]["keys"]
    assert {name: call(second, "GET", f"secret/{name}")["data"] for name in names} == written


def start_patroni(sandbox, store, index, password):
    host, home = sandbox.hosts[index], sandbox.directory / f"patroni-{index}"
    home.mkdir()
    login = {"username": "patroni", "password": password}
    config = {
        "scope": "test",
        "name": home.name,
        "etcd3": {"hosts": store.addresses, "protocol": "https", "cacert": "certs/ca.crt", **login},
        "restapi": {"listen": f"{host}:18008", "connect_address": f"{host}:18008"},
        "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 1, "retry_timeout": 14}, "initdb": ["no-sync"]},
        "postgresql": {
            "listen": f"{host}:15432",
            "connect_address": f"{host}:15432",
            "data_dir": str(home / "data"),
            "pgpass": str(home / "pgpass"),
            "authentication": {role: {"username": role, "password": password} for role in ("superuser", "replication")},
            "parameters": {"unix_socket_directories": ""},
            "pg_hba": [f"host {database} all 127.0.0.0/8 md5" for database in ("all", "replication")],
            "basebackup": {"checkpoint": "fast"},
        },
    }
    command = ["patroni", sandbox.write(f"{home.name}.yml", config)]
    if os.getuid() == 0:
        # PostgreSQL refuses to run as root. In a user namespace, it has another ID, but can use the same files.
        command = ["unshare", "--map-user=1000", "--map-group=1000", *command]
    return sandbox.spawn(home.name, *command)


def stop_patroni(server):
    """PostgreSQL has its own process group, and would outlive Patroni."""
    server.kill()
    with suppress(FileNotFoundError, ProcessLookupError):
        os.kill(int((server.log.with_suffix("") / "data/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)


def test_patroni_with_a_password(sandbox):
    store, password = Kvorum(sandbox, tls=True), secrets.token_hex()
    store.command("role", "create", "patroni")
    store.command("role", "grant", "patroni", "write", "keys", "/service/")
    store.command("user", "create", "patroni", "--role=patroni", "--password-stdin", stdin=password)

    def call(index, method, path, body=None):
        return request(f"{sandbox.hosts[index]}:18008", method, path, body)

    def sql(index, statement):
        url = f"postgresql://superuser:{password}@{sandbox.hosts[index]}:15432/postgres"
        with closing(psycopg2.connect(url)) as connection, connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.rowcount

    with ExitStack() as stack:
        servers = []
        for index, role in enumerate(["primary", "replica"]):
            servers.append(start_patroni(sandbox, store, index, password))
            stack.callback(stop_patroni, servers[-1])
            servers[-1].until(f"the {role} runs", lambda: call(index, "GET", f"/{role}"))
        sql(0, "CREATE TABLE orders AS SELECT 1 AS id")
        for node in store.each_node_killed():
            eventually("the setting is written", lambda: call(0, "PATCH", "/config", {"mark": node}))
            eventually("the replica sees the setting", lambda: call(1, "GET", "/config").get("mark") == node)
        eventually("the replica has the row", lambda: sql(1, "SELECT id FROM orders") == 1, psycopg2.Error)

        stop_patroni(servers[0])
        servers[1].until("the replica is promoted", lambda: call(1, "GET", "/primary"))
        eventually("the new primary writes", lambda: sql(1, "UPDATE orders SET id = 2") == 1, psycopg2.Error)


def test_coredns(sandbox):
    store, host = Kvorum(sandbox), sandbox.hosts[0]
    plugin = f"etcd {{\n endpoint {' '.join(store.urls)}\n }}"
    config = sandbox.write("Corefile", f"example.test:1053 {{\n bind {host}\n errors\n {plugin}\n}}\n")
    server = sandbox.spawn("coredns", "coredns", "-conf", config)

    def resolves_to(code, addresses):
        reply = dns.query.tcp(dns.message.make_query("web.example.test", "A"), host, port=1053, timeout=10)
        return (reply.rcode().name, {item.address for items in reply.answer for item in items}) == (code, addresses)

    prefix, expected, errors = "/skydns/test/example/web/", set(), (OSError, EOFError, dns.exception.Timeout)
    for node in store.each_node_killed():
        address = f"192.0.2.{node + 1}"
        expected.add(address)
        record = json.dumps({"host": address})
        eventually("the record is written", lambda: store.etcdctl("put", f"{prefix}{node}", record, node=node))
        server.until("CoreDNS returns all records", lambda: resolves_to("NOERROR", expected), errors)
    store.etcdctl("del", "--prefix", prefix)
    server.until("the name is unknown", lambda: resolves_to("NXDOMAIN", set()), errors)
