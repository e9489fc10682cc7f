"""The work behind commands such as `delete`, `renew` and `--import`. `cli` asks the questions and prints results."""
