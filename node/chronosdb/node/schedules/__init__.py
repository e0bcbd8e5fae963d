"""Recurring schedules, and the scheduler that publishes their events."""
