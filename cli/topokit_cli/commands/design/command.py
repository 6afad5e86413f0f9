"""``topokit design``: create a schedule from a topology name, a graph, or just a number of nodes."""

from __future__ import annotations

import shlex
from dataclasses import fields, replace
from itertools import pairwise
from typing import TYPE_CHECKING, cast

import topokit
from topokit.errors import InputError
from topokit_cli.commands.design.options import DesignOptions
from topokit_cli.commands.design.ranking import RankingResult, ranked
from topokit_cli.commands.design.result import ScheduleResult
from topokit_cli.commands.design.training import TrainingResult
from topokit_cli.commands.plan.command import plan
from topokit_cli.commands.plan.options import TaskOptions
from topokit_cli.options.help import Command
from topokit_cli.options.shared import TableOptions, header_for, refuse
from topokit_cli.options.sources import (
    check_figure,
    check_schedule,
    noted,
    read_label_counts,
    read_links,
    topologies,
    write_figure,
    write_schedule,
)
from topokit_cli.printing.output import out
from topokit_cli.printing.schedules import has_small_matrix, numbered

if TYPE_CHECKING:
    from topokit.graphs.links import Links
    from topokit.learned.for_training import TrainingRecommendation
    from topokit.learned.graphs import LearnedGraph
    from topokit.matrix import Graph
    from topokit.network import Network
    from topokit.recommender import Candidate, Recommendation
    from topokit.schedule import Schedule
    from topokit.skew import LabelCounts

TRAINABLE = 32  # up to this many nodes, the default dataset of `topokit train` has a whole batch for each


class DesignCommand(Command):
    """The design command, which accepts the options of `topokit plan` without listing them."""

    unlisted = tuple(field.name for field in fields(TaskOptions))


def design(options: DesignOptions) -> None:
    """Create a mixing schedule: choose or learn a topology, and its weights.

    \b
    Examples:
      topokit design --nodes 16 -o schedule.json
      topokit design grid --nodes 16 --weights metropolis -o schedule.json
      topokit design --learn --nodes 10 --max-degree 3 -o learned.json

    Without --topology, --graph and --learn, the command ranks all topologies that fit N nodes and your limits, and
    picks the best. It counts the messages that the busiest node sends to reduce the consensus error 1000-fold. With a
    network, it predicts the seconds instead. With --link-failures, the ranking uses the expected error. No file is
    written unless you pass -o.

    With --for training, it ranks by the steady distance between the nodes' models, which predicts the order of their
    losses. Without --max-degree, it tries up to log2 N peers, and stops where more hardly help. With --label-counts,
    placed and learned graphs compete too; their searches share --time-limit (default: 30 s).

    With --learn, it searches for the best graph within your limits, or with --period for a sequence of rounds. The
    weights sdp, fdla, fmmc and auto are optimal, with a certificate that `topokit analyze` checks. After Ctrl-C or
    --time-limit, the best result so far is kept. With --label-counts, --learn and --place design for the nodes' data.

    To compare gossip with DDP and outer steps on your network, run `topokit plan`.

    \b
    More examples:
      topokit design -n 32 --max-degree 4 --for training -o schedule.json
      topokit design -n 8 --model-size 100MB --bandwidth 1Gbit/s
    """
    options = options.spelled_out()
    options.check()
    if options.task.step_time is not None:
        plan(options.as_plan())
        return
    check_schedule(options.form.out)
    check_figure(options.plot)
    links = _own_links(options)
    nodes, network, counts = _nodes_network_and_counts(options, None if links is None else links.merged())
    from topokit.designer import was_interrupted  # imported late, so that usage errors do not wait for NumPy
    from topokit_cli.commands.design.placement import on_machines, pinned_nodes, placed, placed_for_data

    pinned = pinned_nodes(options.pin, nodes, network, None if counts is None else counts.names)
    ranking = ranked(nodes, options, network, counts, pinned) if options.ranks else None
    schedule, search = _schedule(nodes, options, links, network, counts, ranking)
    if options.place and counts is not None and not was_interrupted(schedule):
        schedule = placed_for_data(schedule, counts, options, pinned)
        search = None  # the schedule now describes the search for its placement
    interrupted = was_interrupted(schedule)
    if options.place and network is not None and not interrupted:
        schedule, placement = placed(schedule, network, options, pinned)
        interrupted = placement.stopped == "interrupt"
        ranking = None if ranking is None else ranking.with_round_time(placement.seconds)
    schedule = on_machines(schedule, network, options, pinned)
    if schedule.labels and not options.form.on_terminal:
        out.note(f"nodes were numbered: {numbered(schedule.labels)} (all in provenance.labels)")
    _check_limits(schedule, options)
    _save_and_show(_with_failures(schedule, options), options, ranking, search)
    if interrupted:
        raise KeyboardInterrupt  # the best result so far is saved; the exit status reports the interruption


def _own_links(options: DesignOptions) -> Links | None:
    from topokit.schedule.given import require_table

    directed = options.directed if options.directed or options.undirected else None
    table = TableOptions(directed, options.header, options.round_length)
    links = None if options.graph is None else read_links(options.graph, table, options.nodes)
    require_table([links], table.reading["header"], table.round_length)
    return links


def _nodes_network_and_counts(
    options: DesignOptions, graph: Graph | None
) -> tuple[int, Network | None, LabelCounts | None]:
    """Return the number of nodes, from --nodes or one of the files, and their network and label counts, if any."""
    counts = read_label_counts(options.label_counts, options.header)
    nodes = options.nodes if graph is None else graph.number_of_nodes()
    if nodes is None and counts is not None:
        nodes = counts.nodes
    network_options = options.network
    if options.learn and network_options.given is None:
        # Without a network, a search uses --nodes-per-host to limit the edges between hosts.
        network_options = replace(network_options, nodes_per_host=None)
    network = network_options.read(nodes)
    if network is not None:
        nodes = network.nodes
    if nodes is None:
        refuse("--nodes' / '-n", "pass the number of nodes, or --graph FILE")
    if counts is not None:
        names = None if graph is None else [graph.nodes[node].get("label", node) for node in sorted(graph)]
        counts = counts.of_nodes(nodes, names)
    return nodes, network, counts


def _schedule(
    nodes: int,
    options: DesignOptions,
    links: Links | None,
    network: Network | None,
    counts: LabelCounts | None,
    ranking: Recommendation | None,
) -> tuple[Schedule, LearnedGraph | None]:
    """Take the best schedule of the ranking, search for one or build one. Also return the graph of a search."""
    if ranking is not None and (best := ranking.candidates[0].schedule) is not None:
        return best, None
    if links is not None:
        links = _prepared(links, options, network)
    if options.learn:
        from topokit_cli.commands.design.learn import learned

        return learned(nodes, options, None if links is None else links.merged(), network, counts)
    return noted(_made(nodes, options, links, network), options.graph or str(options.topology)), None


def _prepared(links: Links, options: DesignOptions, network: Network | None) -> Links:
    """Give the user's links the numbers of the network's hosts, and print the notes that no schedule will hold."""
    from topokit.network.names import graph_by_name

    graph = links.merged()
    graph.name = links.name
    if options.learn or options.topology:
        out.notes(str(options.graph), graph.graph["notes"])
        links = replace(links, graph=graph, rounds=())
    elif links.rounds and network is not None:
        refuse(str(options.network.given), "designing for a network needs one graph, but these links change by round")
    return links if network is None else replace(links, graph=graph_by_name(graph, network))


def _save_and_show(
    schedule: Schedule, options: DesignOptions, ranking: Recommendation | None, search: LearnedGraph | None
) -> None:
    form = options.form
    if form.on_terminal and form.out is not None:
        schedule.save(form.out)  # first, so that Ctrl-C during the analysis for the answer does not lose it
    if ranking is None:
        form.show(ScheduleResult(schedule, form.out, search))
    elif options.for_training:
        form.show(TrainingResult(schedule, cast("TrainingRecommendation", ranking), form.out))
    else:
        form.show(RankingResult(schedule, ranking, options))
        _note_best_gossip(ranking, options)
        _advise_placing(schedule, options)
    if form.on_terminal:
        out.note("\nSee the mixing matrix with --all." if form.is_brief and has_small_matrix(schedule) else "")
        _advise_next(schedule, form.out, options)
    elif form.out is not None:
        write_schedule(schedule, form.out)
    else:
        out.note("no file was written: add -o FILE to save the schedule")
        if ranking is not None:
            out.advise("to create the best schedule directly, run", _command(ranking.candidates[0], options))
    if ranking is not None and options.plot is not None:
        from topokit.pictures import plot_steady_distance

        write_figure(plot_steady_distance(ranking), options.plot)


def _advise_next(schedule: Schedule, file: str | None, options: DesignOptions) -> None:
    if file is None:
        out.advise("Save it", f"{out.command} -o schedule.json")
        return
    out.note(f"wrote {file}")
    counts = options.label_counts
    is_readable = counts != "-" and not header_for("label_counts", options.header)  # by --partition
    if schedule.nodes <= TRAINABLE and schedule.mixing == "doubly-stochastic" and is_readable:
        split = ["--partition", counts if "." in counts or "/" in counts else f"./{counts}"] if counts else []
        out.advise("Train with it", shlex.join(["topokit", "train", file, *split, "--steps", "200"]))
    else:
        out.advise("Analyse it", f"topokit analyze {shlex.quote(file)}")


def _made(nodes: int, options: DesignOptions, links: Links | None, network: Network | None) -> Schedule:
    """Design the schedule of the named topology, or apply weights to the user's graph."""
    weighted = dict(options.weight_options)
    if weighted and network is not None and not options.place:
        weighted |= {"network": network, "message_bytes": options.network.model_size}
    if options.topology is None:
        from topokit.designer import design_links

        assert links is not None
        return design_links(links, options.weights, weighted)
    from topokit.topologies.own import find_topology

    given = find_topology(options.topology)[0].read_parameters([*options.param, *_active(nodes, options)])
    if links is not None:
        given["graph"] = links.graph
    if options.packs_trees and network is not None:
        given |= {"network": network, "message_bytes": options.network.model_size}
    given |= {"weights": options.weights, "weight_options": weighted, "seed": options.seed}
    return topokit.design(options.topology, nodes, **given)


def _active(nodes: int, options: DesignOptions) -> list[str]:
    """Convert --active to a topology parameter. For ``auto``, minimize the bound with all constants set to 1."""
    if options.active != "auto" or options.iterations is None:
        return [] if options.active is None else [f"active={options.active}"]
    from topokit.topologies.active_nodes import optimal_active_nodes

    given = topologies()["teleportation"].parameters | topologies().read_parameters("teleportation", options.param)
    best = optimal_active_nodes(nodes, given["inner"], iterations=options.iterations, seed=options.seed)
    out.note(
        f"warning: --active auto chose {best.active} of {nodes} nodes without knowing your task, which can be far too "
        "few"
    )
    inner = shlex.quote(given["inner"])
    out.advise("Measure it", f"topokit active-nodes -n {nodes} -T {options.iterations} --inner {inner} --search")
    return [f"active={best.active}"]


def _with_failures(schedule: Schedule, options: DesignOptions) -> Schedule:
    """Add the failures to a schedule that the user chose. The winner of a ranking is meant for real links."""
    if not any(options.failures.values()):
        return schedule
    if not options.ranks:
        return topokit.with_failures(schedule, seed=options.seed, **options.failures)
    if options.form.out is not None:
        out.note("the saved schedule has no failures; to simulate them, pass the same options to `topokit train`")
    return schedule


def _note_best_gossip(ranking: Recommendation, options: DesignOptions) -> None:
    """If trees rank first, note what they do not support, and how to get the best gossip schedule."""
    best, *others = (candidate for candidate in ranking.candidates if candidate.ranked)
    if best.schedule is None or best.schedule.trees is None:
        return
    out.note("trees work with the mixers, local-sgd and outer steps, but not with dsgd or `topokit export`")
    gossip = next((candidate for candidate in others if candidate.schedule is not None), None)
    if gossip is not None:
        # With --place, the ranking omits trees, and no longer depends on the order of the hosts.
        command = f"{_without_output()} --place -o gossip.json" if options.network.links else _command(gossip, options)
        out.advise("for the best gossip schedule, run", command)


def _advise_placing(schedule: Schedule, options: DesignOptions) -> None:
    """Suggest --place if the winner of a ranking depends on the order of the hosts in a links file."""
    if options.network.links and schedule.trees is None and schedule.nodes > 2 and not (options.place or options.keep):
        out.note("These seconds depend on the order of the hosts; --place finds the best order.")


def _without_output() -> str:
    """Return the running command without its output file."""
    words = shlex.split(out.command)
    kept = [word for before, word in pairwise(["", *words]) if not {before, word} & {"-o", "--out"}]
    return shlex.join(kept)


def _check_limits(schedule: Schedule, options: DesignOptions) -> None:
    from topokit.ranking import most_peers

    most, limit = most_peers(schedule), options.max_degree
    if limit is not None and most > limit:
        raise InputError(
            f"a node of {schedule.name} has {most} peers in a round, more than --max-degree {limit}: raise it to "
            f"{most}, or omit --topology to see which topologies fit"
        )
    if options.undirected and not schedule.claims.symmetric:
        raise InputError(
            f"{schedule.name} is not symmetric, but --undirected requires that: omit --topology to see which "
            "topologies fit"
        )


def _command(best: Candidate, options: DesignOptions) -> str:
    """Return the command that designs the best topology by its name, or by the search that found it."""
    from topokit.page.command import design_command

    assert best.schedule is not None
    if (
        best.schedule.trees is not None
        or options.place
        or options.keep
        or options.network.avoid
        or options.label_counts
    ):
        return f"{out.command} -o {best.schedule.name}.json"
    if (command := design_command(best.schedule)) is not None:
        return command
    limits = " ".join(f"--{name.replace('_', '-')} {value}" for name, value in best.parameters.items())
    return f"topokit design --learn --nodes {best.schedule.nodes} {limits} -o {best.schedule.name}.json"
