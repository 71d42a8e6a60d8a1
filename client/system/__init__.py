"""Operations on a whole system: its nodes, its followers and its routing policy."""
