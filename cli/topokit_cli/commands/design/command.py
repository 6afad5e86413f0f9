"""``topokit design``: create a schedule from a topology name, a graph, or just a number of nodes."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from topokit.request.caller import RefusedError
from topokit.system import shell
from topokit.text.commands import command_line
from topokit_cli.commands.design.options import DesignOptions
from topokit_cli.commands.design.request import is_two_way_only_by_option, read_request
from topokit_cli.commands.design.results import AddedLinksResult, ExactMeanResult, RankingResult, ScheduleResult
from topokit_cli.commands.design.termination import interrupting_on_sigterm
from topokit_cli.commands.design.training import NetworkTrainingResult, TrainingResult, default_dataset_shortage
from topokit_cli.commands.race_files import NON_IID_SETTINGS, RACE_FILE, race_folder, replaceable_race_files, save_race
from topokit_cli.exit_status import InterruptedWithResultError
from topokit_cli.options.shared import header_for_table, header_of_rates, refuse
from topokit_cli.options.sources import (
    check_figure_path,
    check_schedule_path,
    note_written_file,
    write_figure,
    write_schedule,
)
from topokit_cli.printing.output import out
from topokit_cli.printing.schedules import (
    format_node_numbers,
    has_small_matrix,
    note_negative_weights,
    warn_of_self_weight,
)

if TYPE_CHECKING:
    from topokit.request import Answer, Request
    from topokit.request.exact_mean import ExactMeanRecommendation
    from topokit.request.on_network import NetworkRecommendation
    from topokit.request.ranking import Candidate, Recommendation
    from topokit.request.training import TrainingRecommendation
    from topokit.schedule import Schedule

EQUAL_LINKS_NOTE = "this ranking assumes that all links are equally fast; to plan training on your network"


def design(options: DesignOptions) -> None:
    """Create a mixing schedule: choose or learn a topology, and its weights.

    \b
    Examples:
      topokit design --nodes 16 -o schedule.json
      topokit design grid --nodes 16 --weights sdp -o schedule.json
      topokit design --learn --nodes 10 --max-degree 3 -o learned.json
      topokit design grid --nodes 12 --for exact-mean -o exact.json
      topokit design teleportation --nodes 100 --active 8 -o active.json

    Without a topology, a graph or --learn, the command ranks all topologies that fit N nodes and your limits, and picks
    the best. A named or given graph gets its default weights, or those of --weights. With --for, label counts, a
    network or a lower --max-degree, weights and rounds on its links are ranked instead. No file is written without -o.

    A ranking of topologies counts the messages that the busiest node sends to reduce the consensus error 1000-fold.
    With a network, it predicts the seconds instead. With --link-failures, it uses the expected error.

    With --for training, it ranks by the steady distance between the nodes' models, which predicts the order of their
    losses. Without --max-degree, it tries up to log2 N peers, and stops where more hardly help. On given links, or with
    --label-counts, it also searches for rounds. All searches share --time-limit (default: 60 s).

    With --for training, a network and --step-time, it ranks by the predicted time to a target loss, and says if outer
    steps are clearly faster. Every ranking for training prints the settings to train with. With -o best.json, it also
    writes best-race/race.toml, on which `topokit train` compares the winner with its rivals and the baselines. A new
    design replaces the race's files unless you have edited them, and keeps its runs.

    With --for exact-mean, it finds few rounds whose product is the mean, and a lower bound. The links must be reliable.
    If --undirected makes a file's links two-way, symmetric rounds are only preferred.

    With --learn, it searches for the best graph within your limits, or with --period for a sequence of rounds. The
    weights sdp, fdla, fmmc and auto are optimal, with a certificate that `topokit analyze` checks. After Ctrl-C or
    --time-limit, the best result so far is kept. With --learn and --add-edges, SIGTERM keeps it too. With
    --label-counts, --learn and --place design for the nodes' data.

    With --add-edges, it keeps all links of an undirected graph, and adds those that raise its spectral gap the most.
    --links may list the allowed pairs. The default weights blend Metropolis-Hastings weights with those of
    the search, which are Laplacian, or fmmc on graphs with hubs.

    To compare gossip with DDP and outer steps on your network, run `topokit plan`.

    \b
    More examples:
      topokit design grid -n 36 --max-degree 1 --for training -o schedule.json
      topokit design -n 8 --model-size 100MB --bandwidth 1Gbit/s
    """
    options = options.normalized()
    is_search = options.learn or options.add_edges is not None
    try:
        with interrupting_on_sigterm() if is_search else nullcontext():
            _run_design(options)
    except RefusedError as error:
        refuse(error.option, error.why)


def _run_design(options: DesignOptions) -> None:
    check_schedule_path(options.form.out)
    check_figure_path(options.plot)
    request = read_request(options)
    if request.form.for_training and options.form.out not in (None, "-"):
        replaceable_race_files(options.form.out)  # refuses an edited race before its winner's file is replaced
    from topokit.request.recommender import NothingFitsError  # late, so that --help does not wait for NumPy

    try:
        result = _answer_request(request, options)
    except NothingFitsError as error:
        if not options.form.json:
            with out.results_as_notes():
                out.table(*error.ranking.printed_table(), keys=2)
        raise
    if result.schedule.labels and result.schedule.names.has_names and not options.form.on_terminal:
        out.note(f"nodes were numbered: {format_node_numbers(result.schedule.labels)} (all in provenance.labels)")
    conditions = _train_condition_options(result.schedule, request, options)
    if options.form.out is not None and _omits_requested_failures(result.schedule, request):
        _note_missing_failures(result, request, options, conditions)
    _save_and_show(result, request, options, conditions)
    if result.interrupted:
        raise InterruptedWithResultError


def _answer_request(request: Request, options: DesignOptions) -> Answer:
    from topokit.request.recommender import NothingFitsError, answer

    try:
        return answer(request, set() if options.plot is None else {"plot"})
    except NothingFitsError:
        # Errors about one-way links advise --undirected, but few graphs have an exact mean in symmetric rounds.
        if request.goal != "exact-mean" or not is_two_way_only_by_option(options):
            raise
    out.note("found no exact mean in symmetric rounds, so --undirected only makes the file's links two-way")
    return answer(replace(request, undirected=False))


def _train_condition_options(schedule: Schedule, request: Request, options: DesignOptions) -> dict[str, Any]:
    """Return the options for the request's labels, and for its failures unless the schedule has them."""
    conditions: dict[str, Any] = {"label_counts": options.label_counts}
    headers = [header_for_table("label_counts", options.header)]
    if options.label_counts is None and request.form.for_training:
        conditions |= NON_IID_SETTINGS
    if _omits_requested_failures(schedule, request):
        conditions["link_failures"] = options.graph if request.is_measured else options.link_failures
        conditions["node_failures"] = options.node_failures
        if not isinstance(request.link_failures, float | int):
            headers.append(header_of_rates(options.header))
    return conditions | {"header": headers}


def _omits_requested_failures(schedule: Schedule, request: Request) -> bool:
    """Return whether the request has failures, but the schedule has none. The winner of a ranking never has any."""
    return any(request.failures) and schedule.kind != "failures"


def _note_missing_failures(
    answer: Answer, request: Request, options: DesignOptions, conditions: dict[str, Any]
) -> None:
    """Say how to simulate the failures, with the command unless the answer already has it."""
    form = options.form
    assert form.out is not None
    if request.is_measured and options.graph is None:  # no file holds the rates of a function's graph
        out.note(
            f"the saved schedule has no failures, and `topokit train` simulates the loss rates of {options.topology} "
            "only if you pass that name, or a table of the rates as --link-failures"
        )
        return
    if answer.ranking is not None and request.form.for_training:
        is_in_answer = not form.json
    else:
        is_in_answer = form.on_terminal and _trains_with_defaults(answer.schedule, request)
    if is_in_answer:
        out.note("the saved schedule has no failures; the command below simulates them")
    else:
        settings = {} if answer.ranking is None else answer.ranking.candidates[0].settings
        command = command_line("train", form.out, **settings, **conditions)
        out.advise("the saved schedule has no failures; to simulate them, run", command)


def _save_and_show(answer: Answer, request: Request, options: DesignOptions, conditions: dict[str, Any]) -> None:
    schedule, ranking, form = answer.schedule, answer.ranking, options.form
    if form.out != "-":
        write_schedule(schedule, form.out)  # first, so that Ctrl-C during the analysis does not lose it
    _print_result(answer, request, options, conditions)
    _note_weights(answer, request, options)
    _note_network_assumptions(request, options)
    _write_or_advise_saving(answer, request, options)
    if form.out is not None and form.out != "-":
        if ranking is not None and request.form.for_training:
            _save_and_announce_race(cast("TrainingRecommendation", ranking), request, form.out, schedule)
        elif form.on_terminal and request.goal != "exact-mean":  # that answer says how to train
            _advise_next_command(schedule, form.out, request, conditions)
    if ranking is not None and options.plot is not None:
        from topokit.pictures import plot_steady_distance

        write_figure(plot_steady_distance(ranking), options.plot)


def _print_result(answer: Answer, request: Request, options: DesignOptions, conditions: dict[str, Any]) -> None:
    schedule, ranking, form = answer.schedule, answer.ranking, options.form
    if answer.added is not None:
        form.show(AddedLinksResult(schedule, answer.added, form.out))
    elif ranking is None:
        form.show(ScheduleResult(schedule, form.out, answer.search))
    elif request.goal == "exact-mean":
        form.show(ExactMeanResult(schedule, cast("ExactMeanRecommendation", ranking), form.out))
    elif request.step_seconds is not None:
        form.show(
            NetworkTrainingResult(schedule, cast("NetworkRecommendation", ranking), form.out, request, conditions)
        )
    elif request.form.for_training:
        form.show(TrainingResult(schedule, cast("TrainingRecommendation", ranking), form.out, request, conditions))
    else:
        form.show(RankingResult(schedule, ranking, form.out))
        if form.out is None and options.network.given is None and not form.on_terminal:
            out.note(f"{EQUAL_LINKS_NOTE}, run `topokit plan`")
        _note_best_gossip(ranking, options)
        if not ranking.on_links:
            _advise_placing(schedule, options)


def _note_weights(answer: Answer, request: Request, options: DesignOptions) -> None:
    """Warn if training with the schedule can diverge, and print the remedy. Otherwise, note any negative weights."""
    from topokit.convergence.self_weights import describe_unstable_self_weight

    if request.goal == "exact-mean":  # a step runs all rounds, and their product is the mean
        return
    schedule, ranking = answer.schedule, answer.ranking
    on_terminal = options.form.on_terminal
    fault = describe_unstable_self_weight(schedule.rule, schedule.names, request.rounds_per_step)
    if fault:
        warn_of_self_weight(
            fault, on_terminal, accepts_weights=bool(options.topology or options.graph or options.learn)
        )
    elif on_terminal and ranking is None:
        note_negative_weights([(schedule.name, schedule)])
    elif on_terminal and ranking is not None and ranking.on_links and not request.form.for_training:
        note_negative_weights([(ranking.candidates[0].label, schedule)])


def _note_network_assumptions(request: Request, options: DesignOptions) -> None:
    """Say what a design for a network assumes about the data and the links, and name the command that differs."""
    if request.network is None:
        return
    if request.label_counts is not None:
        data = "the data of --label-counts"
    elif request.form.for_training:
        data = "data that differ somewhat (pass --label-counts)"
    else:
        data = "averaging only, whatever the data"
    out.note(f"assumed: {data}; `topokit plan` also ranks DDP and local steps")
    if unshared := options.network.describe_unshared_links(request.all_hosts or request.network):
        out.note(unshared)


def _write_or_advise_saving(answer: Answer, request: Request, options: DesignOptions) -> None:
    """Print the schedule for ``-o -``, or say where it is or how to save it. A file was written before the answer."""
    schedule, ranking, form = answer.schedule, answer.ranking, options.form
    if schedule.has_function and form.out is None:
        out.note("no file was written: to save some rounds, use `topokit export` with --to schedule and --rounds")
    elif form.on_terminal:
        if form.is_brief and ranking is None and has_small_matrix(schedule):  # a ranking already mentions --all
            out.note("\nSee the mixing matrix with --all.")
        else:
            out.note("")
        if form.out is not None:
            note_written_file(form.out)
        elif ranking is None or not request.form.for_training:  # that answer already has this command
            out.advise("Save it", f"{out.command} -o schedule.json")
    elif form.out == "-":
        write_schedule(schedule, form.out)
    elif form.out is not None:
        note_written_file(form.out)
    else:
        out.note("no file was written: add -o FILE to save the schedule")
        if ranking is not None and not ranking.on_links:
            out.advise(
                "to create the best schedule directly, run", _command_for_candidate(ranking.candidates[0], options)
            )


def _save_and_announce_race(ranking: TrainingRecommendation, request: Request, file: str, saved: Schedule) -> None:
    folder = race_folder(file)
    names = save_race(ranking, request, file, saved)
    command = command_line("train", folder / RACE_FILE)
    if out.terminal:
        out.advise(f"wrote {folder}/; race it on your --model and --data", command)
    else:
        out.note(f"wrote {folder}/: {', '.join(names)}")
        out.advise("Race it; add your own --model and --data", command)


def _advise_next_command(schedule: Schedule, file: str, request: Request, conditions: dict[str, Any]) -> None:
    """Suggest training if that runs as printed, and otherwise an analysis."""
    if _trains_with_defaults(schedule, request):
        out.advise("Train with it", command_line("train", file, **conditions, steps=200))
    else:
        out.advise("Analyse it", command_line("analyze", file))


def _trains_with_defaults(schedule: Schedule, request: Request) -> bool:
    """Return whether the default algorithm and data work with this schedule."""
    from topokit.convergence.stability import step_amplifies_error

    return (
        not default_dataset_shortage(request)
        and schedule.mixing == "doubly-stochastic"
        and not step_amplifies_error(schedule.rule)
    )


def _note_best_gossip(ranking: Recommendation, options: DesignOptions) -> None:
    """If trees rank first, note what they do not support, and how to get the best gossip schedule."""
    best, *others = (candidate for candidate in ranking.candidates if candidate.ranked)
    if best.schedule is None or best.schedule.trees is None:
        return
    note = "This is an all-reduce along trees. The mixers use them, and `topokit train` picks local-sgd to do so."
    if not ranking.on_links:  # on a graph, the trees export as exact rounds
        note += " It cannot be exported as matrices."
    out.note(note)
    gossip = next((candidate for candidate in others if candidate.schedule is not None), None)
    if gossip is not None and ranking.on_links:
        out.note("for a gossip schedule on these links, pass --fewest rounds or --fewest messages")
    elif gossip is not None:
        if options.network.links:
            # With --place, the ranking omits trees, and no longer depends on the order of the hosts.
            command = shell.join([*out.command_without("-o", "--out"), "--place", "-o", "gossip.json"])
        else:
            command = _command_for_candidate(gossip, options)
        out.advise("for the best gossip schedule, run", command)


def _advise_placing(schedule: Schedule, options: DesignOptions) -> None:
    """Suggest --place if the winner of a ranking depends on the order of the hosts in a links file."""
    if options.network.links and schedule.trees is None and schedule.nodes > 2 and not (options.place or options.keep):
        out.note("These seconds depend on the order of the hosts; --place searches for a faster order.")


def _command_for_candidate(best: Candidate, options: DesignOptions) -> str:
    """Return the command that designs the best topology by its name, or by the search that found it."""
    from topokit.page.design_command import design_command

    assert best.schedule is not None
    file = f"{best.schedule.name}.json"
    needs_same_options = options.place or options.keep or options.network.avoid or options.label_counts
    if best.schedule.trees is not None or needs_same_options:
        return f"{out.command} -o {file}"
    command = design_command(best.schedule)
    if command is not None:
        return command
    return command_line("design", learn=True, nodes=best.schedule.nodes, **best.parameters, o=file)
