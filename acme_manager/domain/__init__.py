"""Domain values and rules. They use no clock, network or Trio: every result depends only on the arguments."""
