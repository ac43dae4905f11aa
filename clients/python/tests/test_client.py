"""Reading from a real server."""

import hashlib
import json
import random
import time
from pathlib import Path

import nbclient
import nbformat
import polars
import pyarrow as pa
import pytest

import skald


def test_fields_become_typed_columns(server):
    server.push(['{"step": 1, "loss": 2, "ok": true, "user_id": 7, "code": "007", "line": 3}', '{"loss": 0.5}', "plain"])
    table = skald.Client().query(parser="json")
    assert table.select(["step", "loss", "ok", "user_id", "code", "line_extracted"]).to_pydict() == {
        "step": [1, None, None], "loss": [2.0, 0.5, None], "ok": [True, None, None], "user_id": ["7", None, None],
        "code": ["007", None, None], "line_extracted": [3, None, None],
    }
    assert str(table.to_pandas().timestamp.dt.tz) == polars.from_arrow(table)["timestamp"].dtype.time_zone == "UTC"


def test_large_result_is_complete_despite_a_restart(server):
    generator = random.Random(1)
    records = [{"n": n} | {name: generator.randrange(9) for name in generator.sample("abc", 2)} for n in range(21_000)]
    server.push(map(json.dumps, records))
    batches = skald.Client().batches('{app="test"} | json', types={"absent": pa.int8()})
    first = next(batches)
    server.kill()
    server.start()

    names = ["n", "a", "b", "c", "absent"]
    rows = [row for batch in [first, *batches] for row in batch.select(names).to_pylist()]
    assert rows == [dict.fromkeys(names) | record for record in records]
    assert skald.Client().query(parser="json", limit=10_001, newest_first=True)["n"].to_pylist() == list(range(20_999, 10_998, -1))


def test_searches_and_time_ranges(server):
    server.push(["CUDA error", "fine", "fine"])
    client = skald.Client()
    assert client.query("cuda")["line"].to_pylist() == ["CUDA error"]
    assert client.query("absent").column_names == ["timestamp", "line"]

    times = client.query().to_pandas().timestamp
    assert client.query(start=times[1], end=times[2])["line"].to_pylist() == ["fine"]
    assert client.metrics('sum by (app) (count_over_time({app="test"}[1h]))', step="10s").to_pylist()[-1].items() >= {"app": "test", "value": 3}.items()


def test_tail_follows_new_entries(server):
    server.push(["old"])
    entries = skald.Client().tail(since="1h")
    assert next(entries).line == "old"
    server.push(["new"])
    assert next(entries).line == "new"
    server.kill()
    with pytest.raises(skald.Unavailable):
        next(entries)


def test_reports_escape_log_text(server):
    server.push(["batch_size=16", "KeyError: <script>"], run_id="a")
    server.push(["batch_size=8"], run_id="b")
    client = skald.Client()
    for report in client.diagnose("a"), client.compare('{run_id="a"}', '{run_id="b"}'):
        assert "&lt;script&gt;" in report._repr_html_() and "<script>" not in report._repr_html_()
    with pytest.warns(skald.SkaldWarning, match="1 of 2 runs"):
        client.runs(limit=1)
    assert sum(client.runs_by("category")["runs"].to_pylist()) == 2
    assert client.runs_by("node").select(["node", "unmetered", "is_suspect"]).to_pylist() == [{"node": "", "unmetered": 2, "is_suspect": False}]


def test_executions_have_their_own_causes(server):
    start = int(time.time()) - 90
    for command, line, state in ("a", "KeyError: <b>", "failed"), ("b", "done", "succeeded"), ("c", "ValueError: shape", "failed"):
        report = {"id": "sweep", "name": "fit", "part": command, "command_id": command, "state": state, "start_second": start}
        server.push([line], job_id="sweep", command_id=command)
        server.push([json.dumps(report)], job_id="sweep", command_id=command, stream="run_state")
    client = skald.Client()

    [run] = client.runs().to_pylist()
    assert run["total_executions"] == 3
    assert {each["command_id"]: each["cause"] for each in run["executions"]} == {"a": "KeyError: <b>", "b": "", "c": "ValueError: shape"}
    assert {each["first"].timestamp() for each in run["executions"]} == {start}

    diagnosis = client.diagnose("sweep")
    assert "fit b: succeeded" in repr(diagnosis) and "fit c: failed: ValueError: shape" in repr(diagnosis)
    assert "ValueError: shape" in diagnosis._repr_html_() and "KeyError: <b>" not in diagnosis._repr_html_()
    lines = {each["command_id"]: client.query(each["query"])["line"].to_pylist() for each in diagnosis.executions}
    assert lines["c"] == ["ValueError: shape"]


def test_errors_and_accounts(server, tmp_path, monkeypatch):
    with pytest.raises(skald.Refused, match="parse error"):
        skald.Client().query('{app="a"')
    server.push(["ours"], team="a")
    server.push(["theirs"], team="b")
    server.kill()
    with pytest.raises(skald.Unavailable, match="refused"):
        skald.Client().query()

    token = "t" * 32
    account = {"name": "a", "sha256": hashlib.sha256(token.encode()).hexdigest(), "tenants": ["fake"], "permissions": ["read"]}
    (tmp_path / "auth.yaml").write_text(json.dumps({"tokens": [account | {"selectors": ['{team="a"}']}]}))
    server.start("--set", f"auth.file={tmp_path}/auth.yaml")
    with pytest.raises(skald.AccessDenied):
        skald.Client().query()
    monkeypatch.setenv("LOKI_BEARER_TOKEN", token)
    assert skald.Client().query()["line"].to_pylist() == ["ours"]


def test_example_notebook(server, tmp_path):
    notebook = nbformat.read(Path(__file__).parents[1] / "examples/failed_runs.ipynb", as_version=4)
    nbclient.execute(notebook, cwd=tmp_path)
    outputs = json.dumps([cell.get("outputs") for cell in notebook.cells], ensure_ascii=False)
    for expected in "failed (out of memory)", "image/png", "batch_size: 8 → 16", "FINISHED":
        assert expected in outputs
