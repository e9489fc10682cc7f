"""What carries messages to people: Apprise, for more than a hundred services, and signed webhooks.

Either somebody has accepted a message, and a report says who lacks it, or MessageFailed says why, without secrets. That
takes 90 seconds at most. `send` is the door. Apprise runs in a process of its own, `apprise_program.py`.
"""
