"""The outbox table, which has the same columns as in `fogactors.contrib.sqlalchemy`."""
# pyright: basic, reportMissingImports=false

from django.db import models


class OutboxRow(models.Model):
    """A task or a flow that has not been published yet."""

    id = models.CharField(max_length=32, primary_key=True)
    service = models.CharField(max_length=50)
    task_id = models.CharField(max_length=200)
    body = models.BinaryField()
    created = models.FloatField()
    due = models.FloatField(default=0.0)
    lease = models.CharField(max_length=32, default="")
    attempts = models.IntegerField(default=0)
    error = models.TextField(default="")

    class Meta:
        db_table = "fogactors_outbox"
        indexes = (models.Index(fields=["service", "due", "created"], name="fogactors_outbox_due"),)
