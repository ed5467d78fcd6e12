"""Tries every video codec at 1080p and 4K, and compares two-pass bitrates with those of plain ffmpeg.

    python simulations/benches/video.py [sizes] [bitrates]
"""

import json
import os
import subprocess
import sys

from rig import cluster, forge

#: A fast preset for each lossy codec.
PRESETS = {"libx264": "veryfast", "libx265": "ultrafast", "libvpx-vp9": "5", "libsvtav1": "12"}
SECONDS = 60
CLIPS = {
    "even": "null",
    "black, plain, noisy": "noise=alls=25:allf=t:enable='gt(t,42)',drawbox=t=fill:enable='lt(t,25)'",
}


def ffmpeg(line):
    subprocess.run(["ffmpeg", "-nostdin", "-v", "error", "-y", *line.split()], check=True, capture_output=True)


def transcode(*fields):
    """Returns the finished job and its result."""
    job = forge("submit", "ffmpeg", "input=@source.mp4", *fields, "-o", "id").split()[0]
    return [json.loads(forge("job", verb, job, "-o", "json")) for verb in ("show", "result")]


def sizes():
    for size in ("1920x1080", "3840x2160"):
        ffmpeg(f"-f lavfi -i testsrc2=s={size}:d=0.4 -preset ultrafast source.mp4")
        for codec in (*PRESETS, "ffv1"):
            job, result = transcode(f"video.codec={codec}")
            retries = forge("job", "events", "--trace", job["id"], "-o", "json").count("underestimated")
            print(f"{size:10} {codec:11} {result['frames']} frames, {retries} retries with more memory", flush=True)


def bitrates(target=150_000):
    for clip, filters in CLIPS.items():
        ffmpeg(f"-f lavfi -i testsrc2=s=256x144:d={SECONDS} -vf {filters} -preset ultrafast -crf 16 source.mp4")
        for codec, preset in PRESETS.items():
            for number in (1, 2):
                passes = f"-x265-params pass={number}" if codec == "libx265" else f"-pass {number}"
                speed = "-cpu-used" if codec == "libvpx-vp9" else "-preset"
                ffmpeg(f"-i source.mp4 -c:v {codec} {speed} {preset} -b:v {target} {passes} plain.mp4")
            arguments = json.dumps({"bitrate": target, "two_pass": True, "preset": preset})
            _, result = transcode(f"video.codec={codec}", f"video.args={arguments}", "video.cell_frames=500")
            ours, plain = (8 * n / SECONDS / target for n in (result["output"]["bytes"], os.path.getsize("plain.mp4")))
            print(f"{clip:20} {codec:11} {ours:.3f} of the target; plain ffmpeg {plain:.3f}", flush=True)


if __name__ == "__main__":
    with cluster():
        for name in sys.argv[1:] or ("sizes", "bitrates"):
            {"sizes": sizes, "bitrates": bitrates}[name]()
