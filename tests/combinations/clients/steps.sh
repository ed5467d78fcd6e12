# The steps of a case, for a client that defines `sweep TASKS [OPTION…]`, `retry`, `reuse TASKS [unchanged]` and
# `pipeline TASKS`.
case $AFTERWARDS in
nothing)
    sweep 8
    ;;
retry)
    echo 2 > failing
    if sweep 8; then
        echo 'a sweep with a failed task has succeeded' >&2
        exit 1
    fi
    echo none > failing
    retry
    ;;
reuse)
    sweep 6
    # Nothing may be reused after this change. Later runs add two tasks, and then reuse everything.
    echo 0.04 > rate
    # In place, the hub cannot see the change, and has to refuse unless the user vouches that there is none.
    reuse 6 || { [ "$FILES" = 'in place' ] && sweep 6; }
    reuse 8 unchanged
    reuse 8 unchanged
    ;;
'dependent job')
    pipeline 8
    ;;
esac
