"""A repeated panel: a count over 30 days that one process has answered, and that later processes get in other forms."""
import collections, dataclasses, json, time

from rig import NO_UPKEEP, STORED_AGGREGATES, Meter, Skald, print_table
from .lines import DAY, S

TARGET_SECONDS = 3
# Aggregates are written in the background, within a second of the query.
WRITE_SECONDS = 2
MAX_ATTEMPTS = 30
MINUTE = 60 * S


@dataclasses.dataclass
class Form:
    """The step, which is also the window, and a comparison to append."""
    minutes: int
    above: int = 0

    def suffix(self):
        return f" > {self.above}" if self.above else ""


FIRST = Form(60)
# Steps of 43 minutes end within blocks, and at another minute of each.
REPEATS = [FIRST, Form(20), Form(43), Form(1440), Form(60, above=5)]


class Panel:
    """Counts by `label`. `series` returns its value for a stream's labels and a line, or None if the pipeline drops the line."""

    def __init__(self, name, pipeline, label, series):
        self.name = name
        self.pipeline = pipeline
        self.label = label
        self.series = series
        # By series and the end of the minute.
        self.counts = collections.Counter()

    def observe(self, stream):
        for t, line in stream["values"]:
            if series := self.series(stream["stream"], line):
                self.counts[series, round_up(int(t), MINUTE)] += 1

    def params(self, form, end):
        query = f'sum by ({self.label}) (count_over_time({{service_name=~".+"}} {self.pipeline} [{form.minutes}m])){form.suffix()}'
        step = form.minutes * MINUTE
        return {"query": query, "start": round_up(end - 30 * DAY, step), "end": round_up(end, step), "step": step // S}

    def is_correct(self, form, body):
        expected = collections.Counter()
        for (series, minute), count in self.counts.items():
            expected[series, round_up(minute, form.minutes * MINUTE) // S] += count

        result = json.loads(body)["data"]["result"]
        found = [((series["metric"].get(self.label, ""), at), int(value)) for series in result for at, value in series["values"]]
        return sorted(found) == sorted((key, count) for key, count in expected.items() if count > form.above)


def round_up(t, unit):
    return -(-t // unit) * unit


def namespace_if_error(labels, line):
    return labels["namespace"] if "error" in line else None


def route(_, line):
    return json.loads(line).get("http", {}).get("route") if line.startswith("{") else None


def create():
    return [Panel("common word", '|= "error"', "namespace", namespace_if_error),
            Panel("parsed field", '| json | drop __error__, __error_details__ | http_route!=""', "http_route", route)]


def observe(panels, pushes):
    """Passes the pushes on, and counts their lines for each panel."""
    for push in pushes:
        for stream in json.loads(push)["streams"]:
            for panel in panels:
                panel.observe(stream)
        yield push


def ask(store, skald, panel, form, end):
    """Repeats the query while it times out, and checks the result. Returns the Meter of all attempts."""
    params = panel.params(form, end)
    with Meter(store, skald) as meter:
        for _ in range(MAX_ATTEMPTS):
            status, body = skald.call("/loki/api/v1/query_range", **params)
            if status != 504:
                break
            meter["timeouts"] += 1
    assert status == 200, (params, status, body[:300])
    assert panel.is_correct(form, body), f"wrong result: {params}"
    return meter


def measure_panel(o, store, panel, end):
    store.reset_aggregates()
    with Skald(o, store, NO_UPKEEP) as skald:
        first = ask(store, skald, panel, FIRST, end)
        time.sleep(WRITE_SECONDS)
    stored = {key: store.objects[key][0] for key in store.find(STORED_AGGREGATES)}
    column = {f"first time, {FIRST.minutes}m": first.text(), "timeouts": first["timeouts"],
              "stored aggregates, kB": sum(map(len, stored.values())) / 1000}

    slowest = 0
    for form in REPEATS:
        # No repeat may gain from the ones before it.
        store.reset_aggregates(stored)
        with Skald(o, store, NO_UPKEEP) as skald:
            meter = ask(store, skald, panel, form, end)
        column[f"after a restart, {form.minutes}m{form.suffix()}"] = meter.text()
        slowest = max(slowest, meter["wall"])
    column[f"target of {TARGET_SECONDS} s"] = "met" if slowest <= TARGET_SECONDS else "MISSED"
    return column


def measure(o, store, panels, end, title):
    store.latency = o.latency
    print_table(f"Repeated panel, {title}", {panel.name: measure_panel(o, store, panel, end) for panel in panels})
