"""What commands do that tests need once in a process, or never: it took them more time than all else."""

from functools import cache

import typer.main


@cache
def once(function):
    """Give the function such that it answers a question once."""
    return cache(function)


def build_once(monkeypatch):
    """Let Typer put the command line together for the first command only."""
    monkeypatch.setattr(typer.main, "get_command", once(typer.main.get_command))


RANKINGS = {}


def rank_once(monkeypatch):
    """Compute each ranking of named topologies for the first command only."""
    from topokit.learned.rounds import search
    from topokit.request import recommender

    rank = recommender.rank_candidates

    def remembered(request):
        if not request.form.is_free or request.label_counts is not None or request.renumbers or request.caller.status:
            return rank(request)
        limits = (request.nodes, request.max_degree, request.undirected, request.form.for_training, request.fewest)
        key = (*limits, request.trees, request.seed, request.failures, request.network, request.message_bytes)
        key += (
            request.goal == "exact-mean",
            request.rounds_per_step,
            request.step_seconds,
            request.waiting,
            search.MOVES_PER_STAGE,
        )  # the fixture short_searches lowers the last
        if key not in RANKINGS:
            RANKINGS[key] = rank(request)
        return RANKINGS[key]

    monkeypatch.setattr(recommender, "rank_candidates", remembered)


MATCHAS = {}


def solve_matcha_once(monkeypatch):
    """Optimize MATCHA on each graph for the first ranking only."""
    from topokit.topologies import matcha

    solve = matcha.fastest_matcha_rounds

    def remembered(graph, budget, seed):
        key = (len(graph), tuple(graph.edges), budget, seed)
        if key not in MATCHAS:
            MATCHAS[key] = solve(graph, budget, seed)
        return MATCHAS[key]

    monkeypatch.setattr(matcha, "fastest_matcha_rounds", remembered)


def leave_unpainted(monkeypatch):
    """Write empty files for pictures, which are composed all the same."""
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda self, target, **options: None)
