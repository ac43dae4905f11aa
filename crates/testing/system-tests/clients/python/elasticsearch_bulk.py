"""Sends lines with the official Elasticsearch client. Arguments: base URL, line count."""

import datetime
import sys

from elasticsearch import Elasticsearch, helpers

base, count = sys.argv[1], int(sys.argv[2])
now = datetime.datetime.now(datetime.timezone.utc).replace(tzinfo=None)
documents = [{"@timestamp": now, "message": f"line {number:04}"} for number in range(count)]
INDEX = "elasticsearch-python"

client = Elasticsearch(base)
assert client.ping() and client.info()["version"]["number"]
operations = [line for document in documents[0::3] for line in ({"create": {}}, document)]
assert not client.bulk(index=INDEX, operations=operations)["errors"]

client = Elasticsearch(f"{base}/elasticsearch", http_compress=True)
# The second call resends the documents, which must not duplicate them.
for _ in range(2):
    assert helpers.bulk(client, documents[1::3], index=INDEX) == (len(documents[1::3]), [])

invalid = [{"_op_type": "delete", "_id": "1"}, {"message": "x" * 300_000}]
results = helpers.streaming_bulk(client, invalid + documents[2::3], index=INDEX, raise_on_error=False)
assert [ok for ok, _ in results] == [False] * len(invalid) + [True] * len(documents[2::3])
