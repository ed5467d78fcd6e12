"""Store a reading in SQLite."""

import sqlite3

db = sqlite3.connect("results/readings.db")
db.executescript("create table t(x); insert into t values (4.0);")
db.close()
