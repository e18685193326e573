"""Keys, a transaction and the changelog, with the blocking client. Set KVORUM_ENDPOINTS to choose the cluster."""

import kvorum

client = kvorum.connect()
client.put(("account", "ada"), "100")
client.put(("account", "bob"), "0")
changes = client.subscribe(("account",))


def transfer(txn: kvorum.Txn) -> None:
    if txn.counter(("account", "ada")) < 30:
        raise ValueError("not enough money")
    txn.add(("account", "ada"), -30)
    txn.add(("account", "bob"), 30)


client.transact(transfer)
for record in client.scan(("account",)):
    print(kvorum.tuples.unpack(record.key), record.text())

event = next(event for event in changes if event.changes)
print(f"one transaction changed {len(event.changes)} keys")
