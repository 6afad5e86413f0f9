"""Who is in a round: the sites' reports, the lighthouse that collects them, their log, and its replay."""
