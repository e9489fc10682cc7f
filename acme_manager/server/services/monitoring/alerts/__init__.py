"""Alerts with their causes and remedies, for pages, metrics and notifications.

Start reading at `alerts.py`. `rules` finds the problems, `causes` links them, and `problem_list.py` turns them into
alerts. `fixes` chooses the advice for certificates, and `health` derives health results and forecasts.
"""
