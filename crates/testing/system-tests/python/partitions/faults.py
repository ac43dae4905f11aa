"""The faults. Each function breaks something and returns when it should be healed."""

import dataclasses
from typing import Callable

from lab import Member, in_thread

GOSSIP = "udp dport 7946"
GRPC_IN = "tcp dport 9095"
GRPC_OUT = "tcp sport 9095"


@dataclasses.dataclass
class Fault:
    inject: Callable
    # The kinds of request that a quorum system may refuse while it lasts. Only multiple faults have any.
    may_fail: tuple = ()
    # Whether members stop gracefully, so that no request may fail even at the start.
    is_graceful: bool = False
    needs_zones: bool = False
    # Whether there is a healthy path around the fault, so that queries must stay fast.
    can_be_avoided: bool = True


FAULTS = {}


def fault(**properties):
    def register(inject):
        FAULTS[inject.__name__] = Fault(inject, **properties)
        return inject

    return register


@fault(is_graceful=True)
def none(lab):
    lab.wait()


@fault()
def ingester_isolated(lab):
    lab.cut(lab["ingester-2"], lab.others(lab["ingester-2"]) + [lab.store])
    lab.wait()


@fault()
def ingester_deaf(lab):
    """It is heard, but hears no other member."""
    lab.drop(lab.others(lab["ingester-1"]), lab["ingester-1"])
    lab.wait()


@fault()
def ingester_mute(lab):
    """It hears the other members, but is not heard."""
    lab.drop(lab["ingester-3"], lab.others(lab["ingester-3"]))
    lab.wait()


@fault()
def ingester_without_gossip(lab):
    lab.cut(lab["ingester-1"], None, GOSSIP)
    lab.wait()


@fault()
def ingester_without_grpc(lab):
    lab.cut(lab["ingester-2"], None, GRPC_IN, GRPC_OUT)
    lab.wait()


@fault()
def ingester_without_store(lab):
    lab.cut(lab["ingester-3"], [lab.store])
    lab.wait()


@fault()
def ingester_slow(lab):
    lab.stutter(lab["ingester-1"][0], 2, 0.2)


@fault()
def ingester_frozen(lab):
    lab.stutter(lab["ingester-1"][0], lab.hold, 0)


@fault()
def querier_frozen(lab):
    lab.stutter(lab["querier-1"][0], lab.hold, 0)


@fault()
def querier_killed(lab):
    lab["querier-1"][0].kill()
    lab.wait()


@fault()
def querier_isolated(lab):
    lab.cut(lab["querier-1"], lab.others(lab["querier-1"]) + [lab.store])
    lab.wait()


@fault()
def querier_without_grpc(lab):
    lab.cut(lab["querier-2"], None, GRPC_IN, GRPC_OUT)
    lab.wait()


@fault()
def querier_without_store(lab):
    lab.cut(lab["querier-1"], [lab.store])
    lab.wait(lab.hold + 30)


@fault()
def querier_slow(lab):
    lab.stutter(lab["querier-2"][0], 2, 0.2)


@fault()
def frontend_without_gossip(lab):
    lab.cut(lab["query-frontend-1"], None, GOSSIP)
    lab.wait()


@fault()
def frontend_without_store(lab):
    lab.cut(lab["query-frontend-2"], [lab.store])
    lab.wait(lab.hold + 30)


@fault()
def frontend_with_slow_store(lab):
    lab.slow_down_store(lab["query-frontend-1"])
    lab.wait()


@fault(can_be_avoided=False)
def all_with_slow_store(lab):
    lab.slow_down_store(lab.members)
    lab.wait()


@fault()
def frontend_without_grpc(lab):
    lab.cut(lab["query-frontend-1"], None, GRPC_IN, GRPC_OUT)
    lab.wait()


@fault()
def distributor_without_grpc(lab):
    lab.cut(lab["distributor-2"], None, GRPC_IN, GRPC_OUT)
    lab.wait()


@fault()
def distributor_without_gossip(lab):
    lab.cut(lab["distributor-1"], None, GOSSIP)
    lab.wait()


@fault()
def all_without_gossip(lab):
    """UDP is blocked everywhere, and every member is healthy."""
    for member in lab.members:
        lab.drop(lab.others([member]), [member], GOSSIP)
    lab.wait()


@fault()
def ruler_isolated(lab):
    """It still reaches the store and Alertmanager, so both rulers own every group."""
    lab.cut(lab["ruler-1"])
    lab.wait(lab.hold + 30)


@fault()
def ruler_without_store(lab):
    lab.cut(lab["ruler-2"], [lab.store])
    lab.wait(lab.hold + 30)


@fault()
def compactors_both_own(lab):
    lab.cut(lab["compactor-1"])
    lab.wait(lab.hold + 30)


@fault(can_be_avoided=False)
def packet_loss(lab):
    """Every host loses a tenth of the packets that it receives from members and the store."""
    lab.drop(lab.hosts, lab.hosts, "numgen random mod 100 < 10")
    lab.wait()


@fault(may_fail=("query", "delete"))
def all_without_store(lab):
    """A fault that all members share must leave a member of each role ready."""
    lab.cut(lab.members, [lab.store])
    for _ in range(lab.hold * 4):
        lab.wait(0.25)
        for role in ("distributor", "query-frontend", "querier", "ruler"):
            if not any(member.is_ready() for member in lab[role]):
                lab.findings.append(f"no {role} is ready")


@fault()
def split_brain(lab):
    """Each side has every role and the store, for longer than it takes to forget a member and to deregister an ingester."""
    lab.cut(lab["ingester-3 distributor-2 querier-2 query-frontend-2 compactor-2 ruler-2"])
    lab.wait(120)


@fault(may_fail=("query", "delete"))
def scale_down_in_partition(lab):
    """One ingester is cut off, and another one leaves for good. A new one joins on the small side."""
    newcomer = lab.add(f"ingester-{len(lab['ingester']) + 1}", zone=lab["ingester-2"][0].zone)
    lab.cut(lab["ingester-3 distributor-2"] + [newcomer])
    lab.wait(8)
    newcomer.start()
    leaving = lab["ingester-2"][0]
    leaving.stop()
    lab.members.remove(leaving)
    lab.wait()


@fault()
def new_address(lab):
    for member in lab["ingester-1 querier-1"]:
        member.kill()
        member.move(next(lab.addresses))
        member.start()
    lab.wait(15)


@fault(may_fail=("query", "delete"))
def swapped_addresses(lab):
    for first, second in (lab["ingester"][-2:], lab["querier-1 compactor-1"]):
        first.kill(), second.kill()
        one, other = first.address, second.address
        first.move(other), second.move(one)
        lab.heal()
    lab.wait(15)


@fault(may_fail=("push", "query", "delete"))
def all_ingesters_killed(lab):
    for member in lab["ingester"]:
        member.kill()


@fault(may_fail=("push", "query", "delete"))
def all_ingesters_restarted(lab):
    for thread in [in_thread(member.stop) for member in lab["ingester"]]:
        thread.join()


@fault(is_graceful=True)
def rolling_restart(lab):
    """Follows the upgrade guide: one member at a time, and the next when /ready answers 200."""
    for member in lab.members:
        member.stop()
        lab.heal()


@fault()
def rolling_kill(lab):
    for member in lab["ingester"] * 2:
        member.kill()
        lab.heal()


@fault(needs_zones=True)
def zone_lost(lab):
    """Every member of one zone is gone, for longer than it takes to deregister one."""
    zone = [member for member in lab.members if member.zone == "a"]
    lab.cut(zone, lab.others(zone) + [lab.store])
    lab.wait(lab.hold + 70)


@fault(needs_zones=True)
def zone_split(lab):
    """The ingesters of one zone and a distributor are cut off from the other members."""
    lab.cut([member for member in lab["ingester"] if member.zone == "a"] + lab["distributor-1"])
    lab.wait()


@fault(is_graceful=True)
def other_cluster_reuses_address(lab):
    """A querier is removed, and a member of a new cluster, with other seeds and another bucket, gets its address."""
    gone = lab["querier-2"][0]
    gone.stop()
    lab.members.remove(gone)
    addresses = [gone.address] + [next(lab.addresses) for _ in range(4)]
    gone.move(next(lab.addresses))
    names = ["other-querier-1", "other-query-frontend-1", "other-ingester-1", "other-ingester-2", "other-ingester-3"]
    strangers = [Member(lab, name, address, addresses[2:], bucket="other") for name, address in zip(names, addresses)]
    for member in strangers:
        member.start()
    lab.wait(lab.hold + 30)
    for member in strangers:
        member.stop()
    if blocks := list((lab.store.folder / "data" / "other").glob("fake/date=*/*.parquet")):
        lab.findings.append(f"nothing was pushed to the other cluster, but its bucket has {len(blocks)} blocks")
    if "refused a member of another cluster" not in (strangers[0].folder / "log").read_text():
        lab.findings.append("the member with the reused address has not logged a refusal")
    lab.members.append(gone)
