"""Results that are read by people: as text in a terminal, and as HTML in a notebook."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

# Notebooks align cells to the right, and take dollar signs for formulas.
CELL_STYLE = "text-align: left; vertical-align: top; white-space: pre-wrap; overflow-wrap: break-word; max-width: 60em"
CONTAINER = '<div class="tex2jax_ignore mathjax_ignore">{}</div>'


@dataclass(frozen=True)
class Finding:
    """Something that went wrong in a run. `text` has the whole traceback."""

    kind: str
    worker: str
    message: str
    text: str
    recovered: bool

    def __str__(self) -> str:
        lead = "Recovered from " if self.recovered else "Then " if self.kind == "follow_up" else ""
        return f"{lead}{self.worker}: {self.message}" if self.worker else lead + self.message


class Diagnosis:
    """How a run ended, and why. `response` has all fields of `/api/v1/runs/diagnosis`."""

    def __init__(self, response: dict[str, Any]) -> None:
        self.response = response
        self.id: str = response["id"]
        self.status: str = response["status"]
        #: What the platform says, with its `reason`, `message` and `schedule`. `None` if the status is inferred from the log.
        self.platform: dict[str, Any] | None = response.get("platform")
        #: Its IDs and names in other tools, and by the name of the tool, its pages there. They may come from its own lines.
        self.aliases: list[str] = response.get("aliases", [])
        self.links: dict[str, str] = response.get("links", {})
        #: The tasks of a DAG run, each with its `name`, `cause`, `query` and `tries`.
        self.tasks: list[dict[str, Any]] = response.get("tasks", [])
        #: If it has several executions, each with its own `status`, `cause`, `exit_code` and `query`. Oldest first, and at most 1,000.
        self.executions: list[dict[str, Any]] = response.get("executions", [])
        self.category: str | None = response["category"]
        self.cause: str = response["cause"]
        #: How sure the cause is: `high`, `medium` or `low`.
        self.confidence: str | None = response["confidence"]
        #: `retry`, `retry_elsewhere`, `fix_first` or `unknown`, if the run has failed or hangs.
        self.verdict: str | None = response.get("verdict")
        #: What to do, in one sentence, or empty.
        self.advice: str = response.get("advice", "")
        #: The node on which the cause occurred, or empty.
        self.node: str = response["node"]
        #: LogQL for the lines of the run.
        self.query: str = response["context_query"]
        #: The cause first.
        self.findings = [Finding(row["kind"], row["worker"], row["message"], row["text"], row["recovered"]) for row in response["findings"]]

    def __repr__(self) -> str:
        return _printable("\n".join([self._title(), *map(str, self.findings), *self._next_step(), *self._execution_lines()]))

    def _repr_html_(self) -> str:
        parts = [f"<p><b>{escape(self._title())}</b></p>", *(f"<p>{escape(line)}</p>" for line in self._next_step())]
        for index, finding in enumerate(self.findings):
            state = " open" if index == 0 and not finding.recovered else ""
            parts.append(f"<details{state}><summary>{escape(str(finding))}</summary><pre>{escape(finding.text)}</pre></details>")

        names = ["name", "state", "step", "lines", "errors"]
        workers = [[worker[name] for name in names] for worker in self.response["workers"]]
        if len(workers) > 1:
            parts.append(_html_table(names, workers))
        if self.executions:
            parts.append(f"<p>{self._execution_count()}</p>")
            parts.append(_html_table(["execution", "status", "exit code", "cause"], [_execution_row(each) for each in self.executions]))
        if self.tasks:
            tasks = [[task["name"], ", ".join(each["status"] for each in task["tries"]), task["cause"]] for task in self.tasks]
            parts.append(_html_table(["task", "tries", "cause"], tasks))
        return CONTAINER.format("".join(parts))

    def _execution_lines(self) -> list[str]:
        if not self.executions:
            return []
        rows = map(_execution_row, self.executions)
        return [self._execution_count(), *(f"  {name}: {status}" + (f": {cause}" if cause else "") for name, status, _, cause in rows)]

    def _execution_count(self) -> str:
        shown, total = len(self.executions), self.response["total_executions"]
        return f"{total:,} executions:" if shown == total else f"{shown:,} of {total:,} executions:"

    def _next_step(self) -> list[str]:
        lines = [f"Verdict: {self.verdict.replace('_', ' ')}. {self.advice} {self.response['link']}".strip()] if self.verdict else []
        if seen := self.response.get("seen"):
            lines.append(f"Seen {seen['times']} times, first on {seen['first'][:10]}.")
        return lines + [f"{tool}: {url}" for tool, url in self.links.items()]

    def _title(self) -> str:
        category = f" ({self.category.replace('_', ' ')})" if self.category else ""
        return f"{self.id}: {self.status}{category}" + (f" on {self.node}" if self.node else "")


class Comparison:
    """How lines differ from a baseline. `response` has all fields of `/api/v1/compare`."""

    def __init__(self, response: dict[str, Any]) -> None:
        self.response = response
        self.patterns: list[dict[str, Any]] = response["patterns"]
        self.fields: list[dict[str, Any]] = response["fields"]
        #: The value of each changed setting in the baseline, and in the selection.
        self.settings: dict[str, tuple[str, str]] = {
            setting["name"]: (setting["baseline_value"], setting["value"]) for row in self.patterns for setting in row["settings"]
        }

    def __repr__(self) -> str:
        rows = ["{:8} {:>8} {:>8}  {}".format(*row) for row in [self._HEADER, *self._rows()]]
        return _printable("\n".join([self._title(), *rows]))

    def _repr_html_(self) -> str:
        return CONTAINER.format(f"<p><b>{escape(self._title())}</b></p>{_html_table(self._HEADER, self._rows())}")

    _HEADER = ("change", "lines", "baseline", "difference")

    def _title(self) -> str:
        title = f"{self.response['selection']['lines']:,} lines against {self.response['baseline']['lines']:,} in the baseline"
        omitted = self.response["omitted_patterns"] + self.response["omitted_fields"]
        return f"{title}; a higher limit shows {omitted:,} more rows" if omitted else title

    def _rows(self) -> list[Sequence[object]]:
        rows: list[Sequence[object]] = [("setting", "", "", f"{name}: {old} → {new}") for name, (old, new) in self.settings.items()]
        for row in self.patterns + self.fields:
            text = row["pattern"] if "pattern" in row else f"{row['name']} {row['operator']} {row['value']}"
            if row["change"] != "changed":
                rows.append((row["change"], row["lines"], row["baseline_lines"], text))
        return rows


def _execution_row(execution: dict[str, Any]) -> Sequence[object]:
    identity = execution["command_id"] or f"job {execution['job']}"
    attempt = f", attempt {execution['attempt'] + 1}" if execution["attempt"] else ""
    status = execution["status"] + (", retried" if execution["is_retried"] else "")
    return f"{execution['name']} {identity}{attempt}".lstrip(), status, execution["exit_code"], execution["cause"]


def _html_table(header: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    body = "".join(_html_row("td", row) for row in rows)
    return f"<table><thead>{_html_row('th', header)}</thead><tbody>{body}</tbody></table>"


def _html_row(tag: str, cells: Sequence[object]) -> str:
    texts = ("" if cell is None else escape(str(cell)) for cell in cells)
    return "<tr>" + "".join(f'<{tag} style="{CELL_STYLE}">{text}</{tag}>' for text in texts) + "</tr>"


def _printable(text: str) -> str:
    """Keeps log text from controlling the terminal."""
    return "".join(character if character.isprintable() or character == "\n" else " " for character in text)
