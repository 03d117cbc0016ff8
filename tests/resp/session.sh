#!/usr/bin/env bash
# Exercises redis-cli and redis-benchmark against the node on port $1.
set -euo pipefail
command -v redis-cli >/dev/null || { echo 'redis-cli is not installed'; exit 77; }

cli() { redis-cli -p "$port" "$@"; }
expect() { [ "$2" = "$3" ] || { printf '%s: %s instead of %s\n' "$1" "$2" "$3"; exit 1; }; }
port=$1

expect set "$(cli set greeting 'hello there')" OK
expect get "$(cli get greeting)" 'hello there'
expect resp3 "$(cli -3 hset user name Ada age 36)" 2
expect hgetall "$(cli hgetall user | tr '\n' ' ')" 'name Ada age 36 '
expect cluster "$(cli -c incr visits)" 1
expect pipe "$(seq 100 | sed 's/.*/set pipe:& &/' | cli --pipe | tail -1)" 'errors: 0, replies: 100'
expect scan "$(cli --scan --pattern 'pipe:*' | wc -l)" 100
# If INFO lacks a field, `redis-cli --stat` prints the smallest 64-bit integer (-9223...) for that field.
stat=$(stdbuf -oL redis-cli -p "$port" --stat -i 0.1 | head -3 || true)
[[ $stat =~ [0-9]M\ +[0-9]+\ +0\  && $stat != *-9223* ]] || expect stat "$stat" 'memory and client counts'
for options in '-P 1' '-P 16'; do
    # shellcheck disable=SC2086 # the options must be split
    redis-benchmark -p "$port" -t set,get -n 500 -c 10 -r 1000 $options -q >/dev/null
done
