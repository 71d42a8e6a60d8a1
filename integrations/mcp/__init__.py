"""`raylite mcp`: a Model Context Protocol server, through which AI agents use databases."""
