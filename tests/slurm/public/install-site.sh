#!/bin/bash
# Creates slurmuser and /srv/site: stubs, modulefiles, conda and profile. Needs root and Debian's environment-modules.
set -eu
S=/srv/site A=/srv/site/apps H=/srv/site/home/slurmuser
mkdir -p $A/conda/etc/profile.d $H
id slurmuser &> /dev/null || useradd -M -d $H -s /bin/bash slurmuser
install -m 755 "$(dirname "$0")/stub" $A/stub
stubs() { local d=$A/$1/bin p; shift; mkdir -p $d; for p; do ln -sf $A/stub $d/$p; done; }
stubs default python Rscript matlab bwa g16 cdo angsd gmx singularity julia java salmon fastq-dump
while read -r module programs; do
    stubs $module $programs
    printf '#%%Module\nprepend-path PATH %s\n' $A/$module/bin | install -Dm 644 /dev/stdin $S/modulefiles/$module
done <<X
bwa/0.7.17 bwa
R/4.0.5-foss-2020b Rscript
R/4.4.0 Rscript
r/4.3.1 Rscript
matlab/2023a matlab
gaussian/16 g16
Bioinformatics/Software/vital-it
UHTS/Analysis/vcftools/0.1.15 vcf-query
benchmarks/1.0
gromacs/2022 gmx
singularity-fmriprep/22.1.0 singularity_wrapper
python/3.10 python
Python/3.10.8-GCCcore-12.2.0 python
Java/1.8.0_121 java
OpenMC/0.15.0 python
MOAB/5.5.1
DAGMC/3.2.3
salmon/1.0.0 salmon
Stata/15 stata-mp
sratoolkit/3.0 fastq-dump
StdEnv/2020
cuda/11
scipy-stack/2022a
python/3.8 python
X
for e in hpc suger graphcast compAstro; do stubs conda/envs/$e python; done
cat > $A/conda/etc/profile.d/conda.sh <<'X'
conda() { [ "$1" = activate ] && export CONDA_DEFAULT_ENV=$2 PATH=/srv/site/apps/conda/envs/$2/bin:$PATH; }
X
echo ". $A/conda/etc/profile.d/conda.sh; conda activate \"\$1\"" > $A/python/3.10/bin/activate
stubs venv python python3
cat > $A/venv/bin/activate <<'X'
_OLD_PATH=$PATH
export VIRTUAL_ENV=/srv/site/apps/venv PATH=/srv/site/apps/venv/bin:$PATH
deactivate() { PATH=$_OLD_PATH; unset VIRTUAL_ENV; }
X
echo ". $A/conda/etc/profile.d/conda.sh" > $H/.bashrc
cat > $H/.bash_profile <<'X'
module use /srv/site/modulefiles
# Debian's /etc/profile resets PATH, also in `bash -l` jobs. CORPUS_PATH, from compare.py, puts --bin back in front.
export PATH=${CORPUS_PATH:+$CORPUS_PATH:}$HOME/bin:/srv/site/apps/default/bin:$PATH
export SCRATCH=/srv/site/scratch/$USER SBATCH_PARTITION=main LC_ALL=C
. ~/.bashrc
X
chown -R slurmuser: $S
