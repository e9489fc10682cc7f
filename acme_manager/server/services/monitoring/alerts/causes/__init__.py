"""Links problems to their causes. A link needs evidence, so that a cause never hides an unrelated problem."""
