# The steps of a case, for a client that defines `sweep TASKS [OPTION…]`, `retry`, `reuse TASKS` and `pipeline TASKS`.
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
    reuse 6
    reuse 8
    reuse 8
    ;;
'dependent job')
    pipeline 8
    ;;
esac
