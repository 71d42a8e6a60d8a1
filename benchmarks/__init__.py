"""Performance beside a raw limit, as ratios in one run: `just bench NAME`."""
