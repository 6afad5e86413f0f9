"""What sites measure, and what ``topokit sites`` shows of it."""
