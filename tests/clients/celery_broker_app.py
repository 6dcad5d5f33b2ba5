"""A Celery application that needs Celery's own worker. It records its activity in the file `notes`."""

from pathlib import Path

from celery import Celery, bootsteps
from celery_batches import Batches

app = Celery("celery_broker_app")
app.conf.broker_transport_options = {"confirm_publish": True}


class Liveness(bootsteps.StartStopStep):
    requires = ("celery.worker.components:Timer",)

    def start(self, worker):
        worker.timer.call_after(0.1, note, ("bootstep",))


app.steps["worker"].add(Liveness)


@app.task(name="note")
def note(text):
    with Path("notes").open("a") as file:
        file.write(f"{text}\n")


@app.task(name="total", base=Batches, flush_every=3, flush_interval=600)
def total(requests):
    note(f"total {sum(request.args[0] for request in requests)}")
