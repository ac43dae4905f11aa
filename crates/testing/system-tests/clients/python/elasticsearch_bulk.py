"""Sends lines with the official Elasticsearch client, and checks their times. Arguments: base URL, line count."""

import datetime
import json
import sys
import urllib.parse
import urllib.request

from elasticsearch import Elasticsearch, helpers

INDEX = "elasticsearch-python"

base, count = sys.argv[1], int(sys.argv[2])
start = int(datetime.datetime.now(datetime.UTC).timestamp()) - count - 60
documents = [
    {"@timestamp": datetime.datetime.fromtimestamp(start + number, datetime.UTC), "message": f"line {number:04}"} for number in range(count)
]

client = Elasticsearch(base)
assert client.ping() and client.info()["version"]["number"]
operations = [line for document in documents[0::4] for line in ({"create": {}}, document)]
assert not client.bulk(index=INDEX, operations=operations)["errors"]
for document in documents[1::4]:
    assert client.index(index=INDEX, document=document)["result"] == "created"

client = Elasticsearch(f"{base}/elasticsearch", http_compress=True)
# The second call resends the documents, which must not duplicate them.
for _ in range(2):
    assert helpers.bulk(client, documents[2::4], index=INDEX) == (len(documents[2::4]), [])

# Each bad document fails alone, and says why.
bad = {
    "append-only": {"_op_type": "delete", "_id": "1"},
    "too long": {"message": "x" * 300_000},
    "malformed JSON": '{"message": "cut',
}
mixed = [*documents[3:4], *bad.values(), *documents[7::4]]
results = list(helpers.streaming_bulk(client, mixed, index=INDEX, raise_on_error=False))
assert [ok for ok, _ in results] == [True] + [False] * len(bad) + [True] * len(documents[7::4])
for reason, (_, result) in zip(bad, results[1:], strict=False):
    [item] = result.values()
    assert item["status"] == 400 and reason in item["error"]["reason"], item

parameters = urllib.parse.urlencode({"query": f'{{index="{INDEX}"}}', "start": start - 1, "limit": 5000})
with urllib.request.urlopen(f"{base}/loki/api/v1/query_range?{parameters}") as response:
    streams = json.load(response)["data"]["result"]
times = {json.loads(value[1])["message"]: int(value[0]) for stream in streams for value in stream["values"]}
assert times == {f"line {number:04}": (start + number) * 10**9 for number in range(count)}, times
