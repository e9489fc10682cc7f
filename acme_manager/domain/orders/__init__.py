"""Orders at a CA: their state, their challenges, and the causes of their failures."""
