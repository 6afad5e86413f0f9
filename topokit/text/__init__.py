"""Text in and out: encodings, the columns and times of tables, formatted tables, and shared phrases."""
