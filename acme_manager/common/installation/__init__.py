"""The paths, secret files and system commands of an installed server or agent."""
