"""Groups the commands by topic in the output of ``map-reduce --help``."""

from __future__ import annotations

import argparse
import textwrap

GROUPS = {
    "run jobs": ("run", "fetch", "cancel", "release", "cache"),
    "inspect jobs": ("jobs", "show", "logs", "replay", "dashboard"),
    "set up a cluster": ("up", "down", "cluster", "node", "stop", "use", "certs", "slurm-script"),
    "check a cluster": ("status", "ring", "ping", "doctor"),
}

OTHER = "other commands"


def format_command_groups(summaries: dict[str, str], width: int = 78) -> str:
    """Format the commands and their summaries under the group headings."""
    grouped = {name for names in GROUPS.values() for name in names}
    groups = {**GROUPS, OTHER: tuple(name for name in summaries if name not in grouped)}
    indent = max(map(len, summaries)) + 4
    paragraphs = []
    for heading, names in groups.items():
        rows = [
            textwrap.fill(
                summaries[name],
                width,
                initial_indent=f"  {name}".ljust(indent),
                subsequent_indent=" " * indent,
            )
            for name in names
            if name in summaries
        ]
        if rows:
            paragraphs.append("\n".join([f"{heading}:", *rows]))
    return "\n\n".join(paragraphs)


def group_commands_in_help(
    parser: argparse.ArgumentParser,
    commands: argparse._SubParsersAction,  # type: ignore[type-arg]
) -> None:
    """Replace argparse's flat list of commands with a grouped list in the parser's help."""
    summaries = {choice.dest: choice.help or "" for choice in commands._choices_actions}
    commands.help = argparse.SUPPRESS
    parser.usage = "%(prog)s [-h] [--version] COMMAND ..."
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.description = f"{parser.description}\n\n{format_command_groups(summaries)}"
    parser.epilog = "map-reduce COMMAND --help explains a command."
