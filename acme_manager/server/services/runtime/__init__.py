"""The runtime that all services share: dependencies, background tasks, jobs, queues and readiness."""
