"""A transcode, against ffmpeg on one thread. They are compared by the size of the output."""

import os

from .case import Case, Start
from .processes import run


def case(size: str, seconds: int) -> Case:
    video = f"-f lavfi -i testsrc2=s={size}:r=30:d={seconds}"
    audio = f"-f lavfi -i anoisesrc=c=pink:d={seconds}:seed=1"
    run(f"ffmpeg -nostdin -v error {video} {audio} -ac 2 -preset ultrafast -g 90 in.mp4")
    return Case("ffmpeg input=@in.mp4", {"ffmpeg": _transcode}, lambda result: result["output"]["bytes"], tolerance=0.1)


def _transcode(start: Start) -> int:
    start(1)
    run("ffmpeg -nostdin -v error -threads 1 -i in.mp4 -c:v libx264 -threads 1 -c:a aac peer.mp4")
    return os.path.getsize("peer.mp4")
