"""Skald's end-to-end benchmarks. They need Linux, Python 3.11, the packages in requirements.txt, and an idle machine."""
import argparse, os, pathlib

import cluster, collector, compare, days, diagnosis, everyday, first_start, growth, quiet, report, runs, soak, writes

COMMANDS = {"workloads": compare, "everyday": everyday, "report": report, "growth": growth, "soak": soak, "days": days,
            "quiet": quiet, "cluster": cluster, "collector": collector, "runs": runs, "first-start": first_start,
            "diagnosis": diagnosis, "writes": writes}
RELEASE = pathlib.Path(__file__).resolve().parents[2] / "target/release"

parser = argparse.ArgumentParser(prog="python3 xtask/bench", description=__doc__)
commands = parser.add_subparsers(required=True, dest="command")
for name, module in COMMANDS.items():
    command = commands.add_parser(name, help=module.__doc__.splitlines()[0], description=module.__doc__,
                                  formatter_class=argparse.RawDescriptionHelpFormatter)
    module.add_arguments(command)
    if module is collector:
        command.add_argument("--agent", default=f"{RELEASE}/skald-collector -config.file={{config}}", help="the command, with {config}")
    elif module is not first_start:
        command.add_argument("--skald", type=os.path.abspath, default=str(RELEASE / "skald"), metavar="BIN")
    if module not in (collector, first_start, diagnosis):
        command.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting for every Skald process")

options = parser.parse_args()
COMMANDS[options.command].run(options)
