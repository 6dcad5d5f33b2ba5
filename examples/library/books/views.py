from django import forms
from django.db import transaction
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404, redirect, render
from mysite.jobs import outbox

from books import tasks
from books.models import Book

MAX_BYTES = 5_000_000


class UploadForm(forms.Form):
    file = forms.FileField(max_length=255, label="A book in Markdown")

    def clean_file(self):
        file = self.cleaned_data["file"]
        if file.size > MAX_BYTES:
            raise forms.ValidationError(f"The file has {file.size:,} bytes, but the limit is {MAX_BYTES:,}.")
        return file


def upload(request: HttpRequest) -> HttpResponse:
    if request.method == "POST":
        form = UploadForm(request.POST, request.FILES)
    else:
        form = UploadForm()
    if not form.is_valid():
        return render(request, "books/upload.html", {"form": form})
    file = form.cleaned_data["file"]
    with transaction.atomic():
        book = Book.objects.create(title=file.name, content=file.read())
        # The flow starts after the commit, when workers can see the book. Its ID is available now.
        book.flow_id = outbox.submit(tasks.process(book.pk)).id
        book.save(update_fields=["flow_id"])
    return redirect("detail", book.pk)


def detail(request: HttpRequest, book_id: int) -> HttpResponse:
    book = get_object_or_404(Book.objects.values("title", "status", "flow_id", "words", "error"), pk=book_id)
    return JsonResponse(book)
