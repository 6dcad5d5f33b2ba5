"""The flow that processes a book. Any task can run twice, so repeating a write must not change the result."""

import re

from django.db import InterfaceError, OperationalError
from mysite.jobs import jobs

from books.models import Book, Chapter
from fogactors import Flow, FlowFailure, RetryPolicy, chain, gather

# Retry for several minutes while the database is unavailable. Any other error fails the book immediately.
DATABASE_OUTAGE = RetryPolicy(attempts=20, max_s=60, retry_on=(OperationalError, InterfaceError))


def process(book_id: int) -> Flow[None]:
    """Return the flow for a new book."""
    flow = chain(split.call(book_id), publish.partial(book_id=book_id))
    return flow.on_error(mark_failed.partial(book_id=book_id))


@jobs.task(process=True, time_limit=60, retry=DATABASE_OUTAGE)
def split(book_id: int) -> Flow[list[int]]:
    """Split a book at its Markdown headings, and count the words of all chapters in parallel.

    This task parses untrusted input, so it runs in a child process, which is killed at the time limit.
    """
    text = bytes(Book.objects.get(pk=book_id).content).decode("utf-8-sig")
    parts = [part for part in re.split(r"^(?=# )", text, flags=re.MULTILINE) if part.strip()]
    Chapter.objects.bulk_create(
        (Chapter(book_id=book_id, number=number, text=part) for number, part in enumerate(parts, start=1)),
        ignore_conflicts=True,
    )
    chapter_ids = Chapter.objects.filter(book_id=book_id).values_list("pk", flat=True)
    return gather([count_words.call(chapter_id) for chapter_id in chapter_ids])


@jobs.task(retry=DATABASE_OUTAGE)
def count_words(chapter_id: int) -> int:
    chapter = Chapter.objects.get(pk=chapter_id)
    chapter.words = len(re.findall(r"\w+", chapter.text))
    chapter.save(update_fields=["words"])
    return chapter.words


@jobs.task(retry=DATABASE_OUTAGE)
async def publish(counts: list[int], book_id: int) -> None:
    await Book.objects.filter(pk=book_id).aupdate(status=Book.Status.READY, words=sum(counts), error="")


@jobs.task(retry=DATABASE_OUTAGE)
def mark_failed(failure: FlowFailure, book_id: int) -> None:
    """Show the failure to the user. The integration has already reported the exception to Sentry."""
    # The handler may run late, after an operator has resumed the flow and the book has been published.
    unpublished = Book.objects.filter(pk=book_id).exclude(status=Book.Status.READY)
    unpublished.update(status=Book.Status.FAILED, error=failure.error.type)
