"""Driving Chromium."""

import shutil

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
FLAGS = ["--disable-gpu", "--disable-quic", "--disable-sync"]


def see(page, text):
    page.get_by_text(text).locator("visible=true").first.wait_for()


def act(page, button, question, outcome, **fields):
    """Press an action's button, check the question, and confirm."""
    page.get_by_role("button", name=button, exact=True).first.click()
    see(page, question)
    for name, value in fields.items():
        page.fill(f"dialog [name={name}]", value)
    page.get_by_role("button", name="Yes, ").click()
    see(page, outcome)
