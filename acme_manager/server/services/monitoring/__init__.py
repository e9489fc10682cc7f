"""The certificate list, alerts, notifications and reports, which read the state of the core and the features."""
