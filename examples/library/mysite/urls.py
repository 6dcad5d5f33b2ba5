from books import views
from django.urls import path

urlpatterns = [
    path("", views.upload, name="upload"),
    path("books/<int:book_id>/", views.detail, name="detail"),
]
