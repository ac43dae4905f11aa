"""Scores `skald runs PATH` on the public job logs of diagnosis.tsv, and lists its misses.

The logs that DIR lacks are downloaded from GitHub. Each is diagnosed alone, without a server or a platform's reports.
"""
import csv, dataclasses, hashlib, json, math, pathlib, re, subprocess, sys, urllib.parse, urllib.request

import rig

LIST = pathlib.Path(__file__).with_suffix(".tsv")
# Skald shortens a long cause, so only its start is compared with the labelled lines.
COMPARED_CHARACTERS = 60
FAILURES = {"failed", "stalled", "diverged"}


@dataclasses.dataclass
class Job:
    label: dict
    # The run as `skald runs` reports it.
    run: dict
    cause_lines: list

    def has_right_status(self):
        return self.run["status"] in self.label["status"].split("|")

    def has_right_cause(self):
        # Skald puts the task, the rank or the length of a hang before the line that it quotes.
        cause = plain(self.run["cause"]).removeprefix(f"{self.run.get('task')}: ")
        cause = re.sub(r"^(rank \d+: |hung: .*; then )", "", cause)
        return bool(cause) and any(cause[:COMPARED_CHARACTERS] in line or cause.startswith(line) for line in self.cause_lines)

    def has_right_diagnosis(self):
        return self.has_right_cause() and (self.run["category"] or "unknown") in self.label["category"].split("|")

    def has_failed(self):
        return self.label["status"] not in ("succeeded", "cancelled")


def plain(text):
    """Removes colors and repeated spaces."""
    return " ".join(re.sub(r"\x1b\[[0-9;]*[A-Za-z]", "", text).split())


def download(label, directory):
    """Returns the log's file. It keeps its path, from which Skald recognizes the jobs of Slurm and Airflow."""
    file = directory / label["repository"] / label["path"]
    if not file.exists():
        address = "https://raw.githubusercontent.com/" + urllib.parse.quote("{repository}/{commit}/{path}".format(**label))
        try:
            with urllib.request.urlopen(address, timeout=60) as response:
                content = response.read()
        except OSError as error:
            sys.exit(f"{address}: {error}")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)
    if hashlib.sha256(file.read_bytes()).hexdigest() != label["sha256"]:
        sys.exit(f"{file} has the wrong checksum; delete it to download it again")
    return file


def diagnose(skald, label, file):
    output = subprocess.run([skald, "runs", file, "--output", "json", "--quiet"], check=True, stdout=subprocess.PIPE).stdout
    # The most recent run is the first.
    run = json.loads(output)["runs"][0]
    lines = file.read_bytes().decode(errors="replace").split("\n")
    return Job(label, run, [plain(lines[int(number) - 1]) for number in re.findall(r"\d+", label["cause_lines"])])


def share(jobs, counts):
    """Formats the share of the jobs that count, with Wilson's 95% interval."""
    k, n, z = sum(map(counts, jobs)), len(jobs), 1.96
    middle = (k + z * z / 2) / (n + z * z)
    radius = z * math.sqrt(k * (n - k) / n + z * z / 4) / (n + z * z)
    return f"{k} of {n}, {k / n:.0%} ({max(middle - radius, 0):.0%} to {middle + radius:.0%})"


def add_arguments(p):
    p.add_argument("directory", type=pathlib.Path, metavar="DIR", help="where the logs are kept")


def run(o):
    with LIST.open(encoding="utf-8") as rows:
        jobs = [diagnose(o.skald, label, download(label, o.directory)) for label in csv.DictReader(rows, delimiter="\t")]

    failed = [job for job in jobs if job.has_failed()]
    groups = {"Errors of the program": [job for job in failed if job.label["kind"] == "program"],
              "Hangs, kills and hardware": [job for job in failed if job.label["kind"] == "hang-kill-hardware"],
              "All failures": failed}
    rig.print_table("Diagnosis (95% interval)", {
        "Right cause": {name: share(group, Job.has_right_cause) for name, group in groups.items()},
        "Right cause and category": {name: share(group, Job.has_right_diagnosis) for name, group in groups.items()},
    })

    cancelled = [job for job in jobs if job.label["status"] == "cancelled"]
    succeeded = [job for job in jobs if job.label["status"] == "succeeded"]
    rig.print_table("Detection (95% interval)", {"Jobs": {
        "Failed, and called so": share(failed, Job.has_right_status),
        "Cancelled, and called so": share(cancelled, Job.has_right_status),
        "Succeeded, and called so": share(succeeded, Job.has_right_status),
        "Succeeded, but called a failure": share(succeeded, lambda job: job.run["status"] in FAILURES),
    }})

    print("\nMisses:")
    for job in jobs:
        if not job.has_right_status() or (job.has_failed() and not job.has_right_diagnosis()):
            print("{repository}/{path}\n  label: {status}, {category}, lines {cause_lines}".format(**job.label))
            print("  Skald: {status}, {category}, {cause:.160}".format(**job.run))
