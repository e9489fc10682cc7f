"""The work behind commands such as `status`, `renew`, `delete` and `--import`, without questions or output."""
