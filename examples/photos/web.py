"""Start `fogactors up`, and serve a page that turns uploaded photos into a contact sheet."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

import anyio
import uvicorn
from photos import album, photos
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, PlainTextResponse, Response
from starlette.routing import Route

from fogactors import FogError

HERE = Path(__file__).parent


def folder_of(request: Request) -> Path:
    return request.app.state.uploads / str(request.path_params["album"])


async def page(request: Request) -> Response:
    return FileResponse(HERE / "index.html")


async def upload(request: Request) -> Response:
    """Save one photo. Each has a separate directory, because two photos may have the same name."""
    folder = anyio.Path(folder_of(request), f"{request.path_params['number']:06}")
    await folder.mkdir(parents=True, exist_ok=True)
    async with await (folder / Path(request.path_params["name"]).name).open("wb") as file:
        async for chunk in request.stream():
            await file.write(chunk)
    return Response(status_code=204)


async def sheet(request: Request) -> Response:
    """Submit the album's photos, and reply with the contact sheet."""
    paths = sorted(folder_of(request).glob("*/*"))
    if not paths:
        return PlainTextResponse("Upload a photo first.", 404)
    try:
        handle = await album(paths).submit()
        return FileResponse(await handle.result(timeout=600))
    except FogError as error:
        return PlainTextResponse(str(error), 503)
    finally:
        shutil.rmtree(folder_of(request))


routes = [
    Route("/", page),
    Route("/albums/{album:uuid}", sheet, methods=["POST"]),
    Route("/albums/{album:uuid}/{number:int}/{name}", upload, methods=["PUT"]),
]
app = Starlette(routes=routes, lifespan=photos.lifespan)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000)
    port = parser.parse_args().port
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with TemporaryDirectory(prefix="photos-") as folder:
        app.state.uploads = Path(folder, "uploads")
        os.environ["FOGACTORS_RUNTIME_DIR"] = folder  # The web server finds `fogactors up` through this directory.
        command = [sys.executable, "-m", "fogactors", "up", "photos:photos", "--data", f"{folder}/data"]
        with subprocess.Popen(command, cwd=HERE, stderr=subprocess.PIPE, text=True) as up:  # noqa: S603
            assert up.stderr is not None
            for line in up.stderr:
                print(line, end="", flush=True)
                if "worker-photos is up" in line:
                    break
            else:
                sys.exit(1)
            Thread(target=shutil.copyfileobj, args=(up.stderr, sys.stdout, 1), daemon=True).start()
            try:
                print(f"Open http://127.0.0.1:{port} and choose some photos. Press Ctrl-C to stop.", flush=True)
                with suppress(KeyboardInterrupt):
                    uvicorn.run(app, port=port, log_level="warning")
            finally:
                up.terminate()


if __name__ == "__main__":
    main()
