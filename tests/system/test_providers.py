"""A project's files reach only the providers that it allows."""

from __future__ import annotations

from pathlib import Path

from cluster import Cluster

MARKER = b"MARK-client"
TRACKS = """track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm
AL04,0,6,25.4,-77.5,145,922,1012,0
AL04,1,6,25.4,-79.3,125,930,1012,0
AL04,2,6,25.6,-81.2,120,937,1012,0
"""
LOSSES = "forge submit cat_model tracks=@tracks.csv exposure=@exposure.csv years=30 members=20 group_by=insured"


def has_marker(folder: Path) -> bool:
    return any(MARKER in path.read_bytes() for path in folder.rglob("*") if path.is_file())


def test_exposure_reaches_a_stranger_only_after_the_project_is_opened(tmp_path: Path) -> None:
    (tmp_path / "tracks.csv").write_text(TRACKS)
    rows = (f"{MARKER.decode()}-{number},25.77,-80.19,62000000\n" for number in range(20_000))
    (tmp_path / "exposure.csv").write_text("insured,lat,lon,value\n" + "".join(rows))
    with Cluster(tmp_path) as lab:
        lab.start_team()
        lab.make_current()
        lab.forge("provider create stranger")
        lab.add_agent("stranger", "--region far", invitation="--provider stranger")
        lab.sh("forge submit monte_carlo model=pi samples=1e4")
        refusal = lab.sh(LOSSES, code=2)
        assert "forge project set default --allow-provider stranger" in refusal, refusal

        lab.add_agent("ours")
        lab.sh(f"{LOSSES} --verify redundant:100")
        assert has_marker(tmp_path / "ours")
        assert not has_marker(tmp_path / "stranger")

        lab.forge("project set default --any-provider")
        lab.sh(f"{LOSSES} --region far")
        assert has_marker(tmp_path / "stranger")

        lab.forge("project set default --disallow-provider stranger")
        lab.sh("forge submit monte_carlo model=pi samples=1e4 --region far", code=2)
