"""An isolated environment in which the release checks run container engines and a one-node Kubernetes cluster."""
