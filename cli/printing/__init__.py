"""Terminal output that all commands share: tables, JSON, progress displays, escaping and common phrases."""
