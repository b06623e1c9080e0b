"""A Celery application whose broker is a directory. The environment names that directory and the result backend."""

import os
from pathlib import Path
from time import monotonic_ns, sleep

from celery import Celery
from kombu.transport import filesystem
from kombu.utils.json import dumps


class AtomicTransport(filesystem.Transport):
    """Kombu's own transport lets the worker read a message that is still empty, and the worker then exits."""

    class Channel(filesystem.Transport.Channel):
        def _put(self, queue, payload, **_):
            draft = Path(self.data_folder_out, f"{monotonic_ns():020}_{os.getpid()}")
            draft.write_text(dumps(payload))
            draft.rename(f"{draft}.{queue}.msg")


def application(folder, url):
    app = Celery("shop", broker="filesystem://", backend=url, set_as_current=False)
    app.conf.broker_transport = f"{__name__}:AtomicTransport"
    folders = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(folder))
    app.conf.update(broker_transport_options={**folders, "polling_interval": 0.05}, task_track_started=True)

    @app.task(name="square", shared=False)
    def square(number):
        sleep(0.05)
        return number * number

    @app.task(name="total", shared=False)
    def total(numbers):
        return sum(numbers)

    @app.task(name="large", shared=False)
    def large(fails):
        if fails:
            raise ValueError("x" * 20_000)
        return "x" * 20_000

    return app


if __name__ == "__main__":
    arguments = ["worker", "--concurrency", "2", "--prefetch-multiplier", "0", "--without-heartbeat"]
    application(os.environ["BROKER_FOLDER"], os.environ["RESULT_URL"]).worker_main(arguments)
