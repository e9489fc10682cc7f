"""Delivers notifications through Apprise, which supports more than 100 services, and through signed webhooks.

Either at least one recipient accepts a notification, and a report lists the recipients that failed, or
NotificationFailed gives the reason, without secrets. Delivery takes at most 90 seconds.
`send` and `heartbeat` are the public modules. Apprise runs in a subprocess, `apprise_program.py`.
"""
