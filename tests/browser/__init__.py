"""Browser tests against a running cluster. As a package, it stops the cluster and browser after its last test."""
