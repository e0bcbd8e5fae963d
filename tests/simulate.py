"""Run the deterministic simulation with one seed or a range of seeds.

    python -m tests.simulate --seed 17 [--verbose] [--history FILE]
    python -m tests.simulate --seeds 0..1999 -j 2 --check-replay 1%
    python -m tests.simulate --nodes 3 --seeds 0..999 -j 2

The exit code is 0 if there are no violations. See tests/simulation/README.md.
"""

import sys
from functools import partial
from pathlib import Path
from time import perf_counter

import click
from rich.console import Console

from tests.simulation.campaign import campaign, show
from tests.simulation.run import TROUBLE_S, Result, run


@click.command()
@click.option("--seed", type=int, help="Run one seed and print its reproducible digest.")
@click.option("--verbose", is_flag=True, help="With --seed, print each fault and restart.")
@click.option(
    "--history", type=click.Path(path_type=Path), help="With --seed, save the history here."
)
@click.option("--seeds", metavar="A..B", help="Run the seeds from A to B, inclusive.")
@click.option("--nodes", type=click.Choice(["1", "3", "5"]), default="1", help="Number of nodes.")
@click.option("--trouble", type=float, default=TROUBLE_S, help="Simulated seconds of faults.")
@click.option(
    "-j", "--jobs", type=click.IntRange(1), default=1, help="Number of parallel processes."
)
@click.option(
    "--check-replay", metavar="SHARE", default="1%", help="Percentage of seeds to run twice."
)
@click.option(
    "--transactions", is_flag=True, help="Run transactions in all seeds, not every fourth."
)
@click.option(
    "--withdrawals", is_flag=True, help="Withdraw events in all seeds, not every seventh."
)
@click.option(
    "--controls", is_flag=True, help="Pause and limit groups in all seeds, not every 13th."
)
@click.option("--keys", is_flag=True, help="Add erasure, compaction and a webhook to all seeds.")
@click.option("--entrances", is_flag=True, help="Add HTTP pulls, a webhook and Kafka fetches.")
@click.option(
    "--sick-disks", is_flag=True, help="Hang and slow disks in all seeds, not every fifth."
)
@click.option(
    "--slow-nodes", is_flag=True, help="Inject only slow reads and CPU limits, and check progress."
)
@click.option(
    "--peer-faults", is_flag=True, help="Inject only faults between peers, and time each failover."
)
@click.option(
    "--mishaps", is_flag=True, help="Inject only wrong clocks, missing volumes and restores."
)
@click.option(
    "--splits", is_flag=True, help="Also split a topic, and interrupt that in every phase."
)
@click.option("--removals", is_flag=True, help="Also delete topics while chores work on them.")
@click.option(
    "--machines", is_flag=True, help="Add, remove and lose whole machines and racks instead."
)
def main(
    *,
    seed: int | None,
    verbose: bool,
    history: Path | None,
    seeds: str | None,
    nodes: str,
    trouble: float,
    jobs: int,
    check_replay: str,
    transactions: bool,
    withdrawals: bool,
    controls: bool,
    keys: bool,
    entrances: bool,
    sick_disks: bool,
    slow_nodes: bool,
    peer_faults: bool,
    mishaps: bool,
    machines: bool,
    splits: bool,
    removals: bool,
) -> None:
    """Run real nodes with simulated time, disks and network, and inject faults."""
    if (seed is None) == (seeds is None):
        raise click.UsageError("pass either --seed N or --seeds A..B")
    if (machines or peer_faults) and nodes == "1":
        raise click.UsageError("--machines and --peer-faults need a cluster: add --nodes 3")
    run_one = partial(
        run,
        trouble_s=trouble,
        nodes=int(nodes),
        transactions=transactions,
        withdrawals=withdrawals,
        controls=controls,
        keys=keys,
        entrances=entrances,
        sick_disks=sick_disks,
        slow_nodes=slow_nodes,
        peer_faults=peer_faults,
        mishaps=mishaps,
        machines=machines,
        splits=splits,
        removals=removals,
    )
    if seed is not None:
        sys.exit(_report(run_one(seed, click.echo if verbose else None), history))
    first, _, last = (seeds or "").partition("..")
    if not (first.isdigit() and last.isdigit() and int(first) <= int(last)):
        raise click.UsageError(f"--seeds {seeds}: expected a range such as 0..1999")
    share = check_replay.removesuffix("%")
    if not share.replace(".", "", 1).isdigit() or float(share) > 100:
        raise click.UsageError(f"--check-replay {check_replay}: expected a percentage such as 1%")
    console = Console()
    began_s = perf_counter()
    total = campaign(range(int(first), int(last) + 1), jobs, float(share) / 100, run_one, console)
    options = f"--nodes {nodes} --trouble {trouble:g}{' --transactions' * transactions}"
    options += " --withdrawals" * withdrawals + " --controls" * controls + " --keys" * keys
    options += " --sick-disks" * sick_disks + " --slow-nodes" * slow_nodes + " --mishaps" * mishaps
    options += " --entrances" * entrances + " --machines" * machines + " --splits" * splits
    options += " --removals" * removals + " --peer-faults" * peer_faults
    show(total, perf_counter() - began_s, options, console)
    sys.exit(0 if total.clean else 1)


def _report(result: Result, history: Path | None) -> int:
    if history is not None:
        history.write_bytes(result.history)
    for violation in result.violations:
        click.echo(f"violation: {violation}")
    faults = ", ".join(f"{number} {kind}" for kind, number in sorted(result.faults.items()))
    click.echo(
        f"seed {result.seed}: {result.simulated_s:.0f} simulated s in {result.cpu_s:.1f} s,"
        f" {result.events} events, {result.lines} lines; {faults or 'no faults'}"
    )
    click.echo(f"digest {result.digest}")
    return 1 if result.violations else 0


if __name__ == "__main__":
    main()
