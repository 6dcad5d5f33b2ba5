"""Describe the overrides of limits, for the command line and the console."""

from fogactors.features.limits.overrides import Override


def override_text(override: Override) -> str:
    """Describe the values of an override, such as `3 at once, 20/min, weight 2`."""
    parts: list[str] = []
    if override.at_once is not None:
        parts.append(f"{override.at_once} at once")
    if override.rate is not None:
        parts.append(override.rate)
    if override.weight is not None:
        parts.append(f"weight {override.weight}")
    return ", ".join(parts)
