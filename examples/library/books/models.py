from django.db import models


class Book(models.Model):
    class Status(models.TextChoices):
        PROCESSING = "processing"
        READY = "ready"
        FAILED = "failed"

    title = models.CharField(max_length=255)
    # The file is in the database so that workers on other machines can read it without shared storage.
    content = models.BinaryField()
    status = models.CharField(max_length=10, choices=Status, default=Status.PROCESSING)
    flow_id = models.CharField(max_length=100)
    words = models.PositiveIntegerField(null=True)
    error = models.TextField(default="")


class Chapter(models.Model):
    book = models.ForeignKey(Book, on_delete=models.CASCADE, related_name="chapters")
    number = models.PositiveIntegerField()
    text = models.TextField()
    words = models.PositiveIntegerField(null=True)

    class Meta:
        ordering = ("number",)
        constraints = (models.UniqueConstraint(fields=("book", "number"), name="unique_chapter_number"),)
