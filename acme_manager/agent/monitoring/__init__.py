"""What the agent tells administrators about itself: metrics, manual steps and failures of optional work."""
