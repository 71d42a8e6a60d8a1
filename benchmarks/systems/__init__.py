"""raylite and the systems beside which it is measured. They run on this machine, and their clients use asyncio."""
