from topokit_cli.main import run_program  # noqa: D100

raise SystemExit(run_program())
