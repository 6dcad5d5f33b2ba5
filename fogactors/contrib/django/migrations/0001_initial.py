"""Create the outbox table."""
# pyright: basic, reportMissingImports=false

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.CharField(max_length=32, primary_key=True, serialize=False)),
                ("service", models.CharField(max_length=50)),
                ("task_id", models.CharField(max_length=200)),
                ("body", models.BinaryField()),
                ("created", models.FloatField()),
                ("due", models.FloatField(default=0.0)),
                ("lease", models.CharField(default="", max_length=32)),
                ("attempts", models.IntegerField(default=0)),
                ("error", models.TextField(default="")),
            ],
            options={
                "db_table": "fogactors_outbox",
                "indexes": [models.Index(fields=["service", "due", "created"], name="fogactors_outbox_due")],
            },
        ),
    )
