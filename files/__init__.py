"""Reads and writes CSV, JSON, Parquet, Excel, SQL dumps and SQLite files. It sends no queries."""
