"""The client's side of each feature. A feature runs its queries through an `Asker`, and knows no handle."""
