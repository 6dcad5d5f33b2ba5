"""The Django app, which enables the integration in every process that sets up Django."""
# pyright: basic, reportMissingImports=false

from django.apps import AppConfig

from fogactors.contrib.django.startup import install, share_test_databases


class FogactorsConfig(AppConfig):  # pyright: ignore[reportGeneralTypeIssues]
    name = "fogactors.contrib.django"
    label = "fogactors"

    def ready(self) -> None:
        install()
        share_test_databases()
