#!/bin/sh
# Losslessly transcodes a video to FFV1 and PCM in a MOV container.
set -eu
video=${1:-}
if [ -z "$video" ]; then
    video=video.mp4
    ffmpeg -nostdin -v error -y -f lavfi -i testsrc2=s=320x180:r=30000/1001:d=6 -f lavfi -i sine=f=440:d=6 \
        -c:v libx264 -bf 2 -g 48 -c:a aac -shortest "$video"
fi
id=$(forge submit ffmpeg "input=@$video" video.codec=ffv1 video.cell_frames=48 container=mov -o id)
forge job result "$id"
forge job result "$id" --save transcode > /dev/null
mv transcode/*.mov transcoded.mov
echo transcoded.mov
# A contact sheet: six input frames above the matching output frames.
frames=$(forge job result "$id" -o json | sed -E 's/.*"frames":([0-9]+).*/\1/')
pick="select=not(mod(n\\,$(((frames + 5) / 6)))),scale=240:-2,tile=6x1:padding=4:color=white"
ffmpeg -nostdin -v error -y -i "$video" -i transcoded.mov \
    -filter_complex "[0:v]$pick[video];[1:v]$pick[output];[video][output]vstack" -frames:v 1 -update 1 transcoded.png
echo transcoded.png
