"""Transcodes a two-hour video, and one whose output exceeds 4 GiB, and checks both against their sources.

    FORGE=path/to/forge python ffmpeg.py [long] [large]

Jobs go to the current context. `large` needs about 25 GB of disk for the hub, the agent and the download together.
"""

import json
import os
import subprocess
import sys
import tempfile
import time

FORGE = os.path.abspath(os.environ["FORGE"])


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def ffmpeg(arguments):
    return run("ffmpeg", "-nostdin", "-v", "error", "-y", *arguments.split())


def frame_times(name):
    listed = run("ffprobe", "-v", "error", "-select_streams", "v", "-show_entries", "packet=pts_time", "-of", "csv=p=0", name)
    return sorted(float(line.rstrip(",")) for line in listed.split())


def transcode(source, *fields):
    """Runs a job, downloads its output to `output` and returns its result."""
    job = run(FORGE, "submit", "--detach", "ffmpeg", f"input=@{source}", *fields, "-o", "id")
    run(FORGE, "job", "wait", job)
    result = json.loads(run(FORGE, "job", "result", job, "-o", "json"))
    assert not result.get("warnings"), result
    run(FORGE, "blob", "get", result["output"]["digest"], "output")
    assert frame_times("output") == frame_times(source), "the timestamps differ"
    return result


def long():
    """216,000 frames with open GOPs. The encoding is lossless, so that every frame can be compared."""
    ffmpeg(
        "-f lavfi -i testsrc2=s=64x36:r=30000/1001 -frames:v 1800 -c:v libx264 -preset veryfast "
        "-x264-params open-gop=1:keyint=48 minute.mp4"
    )
    ffmpeg("-stream_loop 119 -i minute.mp4 -f lavfi -i sine=r=8000:d=7207.2 -c:v copy -c:a alac long.mp4")
    result = transcode("long.mp4", "video.args.preset=ultrafast", "video.args.lossless=true")
    for stream in ("v", "a"):
        sums = [ffmpeg(f"-threads 1 -i {name} -map 0:{stream} -fps_mode passthrough -f md5 -") for name in ("long.mp4", "output")]
        assert sums[0] == sums[1], f"the decoded stream {stream} differs"
    assert result["frames"] == 216_000, result
    return result


def large():
    """Silence in PCM is the cheapest way to write many bytes. A tone at the end shows that offsets beyond 4 GiB are right."""
    seconds, tone = 960, "-f lavfi -i sine=r=192000:d=1 -ac 8 -c:a flac"
    ffmpeg("-f lavfi -i anullsrc=r=192000:cl=7.1 -t 1 -c:a flac -frame_size 19200 silence.mkv")
    ffmpeg(f"{tone} -frame_size 19200 tone.mkv")
    with open("parts", "w") as parts:
        parts.write("file silence.mkv\nduration 1\n" * (seconds - 1) + "file tone.mkv\n")
    ffmpeg(f"-f lavfi -i testsrc2=s=64x36:r=5:d={seconds} -f concat -i parts -c:v libx264 -preset ultrafast -c:a copy large.mkv")
    result = transcode("large.mkv", "container=mov", 'audio=[{"track":0,"codec":"pcm_s24le"}]', "video.cell_frames=1000")
    assert result["output"]["bytes"] > seconds * 192_000 * 8 * 3 > 4 << 30, result
    assert ffmpeg(f"-ss {seconds - 1} -i output -map 0:a -f md5 -") == ffmpeg("-i tone.mkv -f md5 -"), "the last second differs"
    return result


with tempfile.TemporaryDirectory(prefix="forge-sizes-") as work:
    os.chdir(work)
    for case in [case for case in (long, large) if case.__name__ in sys.argv[1:] or len(sys.argv) == 1]:
        start = time.monotonic()
        result = case()
        figures = dict(frames=result["frames"], bytes=result["output"]["bytes"], seconds=round(time.monotonic() - start))
        print(json.dumps(dict(case=case.__name__, **figures)), flush=True)
        os.remove("output")
