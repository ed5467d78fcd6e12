# Activates a new conda environment, and runs the post-link scripts, whose failures micromamba would ignore.
# Then installs the wheels in the folder `wheels`, if there is one.
# Takes the prefix and the packages. Writes the variables to the files `before` and `after`.
forge_prefix=$1 forge_wheels=$PWD/wheels forge_packages=("${@:2}")
env -0 > before
exec 3> after
export CONDA_PREFIX=$forge_prefix PATH=$forge_prefix/bin:$PATH
for forge_script in "$forge_prefix"/etc/conda/activate.d/*.sh; do
    [ ! -f "$forge_script" ] || . "$forge_script"
done
env -0 >&3

export PREFIX=$forge_prefix
for package in "${forge_packages[@]##*/}"; do
    release=${package%-*} build=${package##*[-_]}
    export PKG_NAME=${release%-*} PKG_VERSION=${release##*-} PKG_BUILDNUM=${build%%.*}
    script=$PREFIX/bin/.$PKG_NAME-post-link.sh
    if [ -f "$script" ] && ! bash "$script" 3>&-; then
        echo "the post-link script of $PKG_NAME failed; if it downloads anything, the job needs the network"
        exit 1
    fi
done
if [ -d "$forge_wheels" ]; then
    # The client has chosen these, including any that replace a conda package.
    PIP_CONFIG_FILE=/dev/null "$PREFIX/bin/python" -Es -m pip --isolated --quiet --disable-pip-version-check \
        --no-cache-dir install --no-index --no-deps --no-compile --force-reinstall "$forge_wheels"/*.whl 3>&- || exit
fi
# Tasks cannot write bytecode, but work without it. micromamba's compiler needs shared memory.
"$PREFIX/bin/python3" -I -m compileall -qq -x /tests/ "$PREFIX"/lib/python3.??/site-packages 2> /dev/null || true
