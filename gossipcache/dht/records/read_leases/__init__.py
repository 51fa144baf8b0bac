"""Read leases (Gray and Cheriton, 1989), with which a hit needs no network.

A lease makes the answers of a quorum read last. It covers a *subtree*: one name, and all names
below it.

1. A node that reads a subtree often asks every scheduler for a grant (`holder`).
2. It goes on reading from a quorum. If all *voters* of a read had granted before it began, the node
   keeps the result.
3. Before a scheduler says anything that contradicts its vote, it recalls its grant, and waits until
   the holder has confirmed that or the grant has expired (`server`, `grantor`).

Why this is safe
----------------
An acceptor's vote on a record depends on its register and on its ring, and on nothing else. So it
recalls before it accepts another value in the subtree, and before it helps another ring with an
accept, a state transfer or a ring exchange. To all other schedulers, the voters then look as if
they would still give the same answer. Paxos commits no other value while a quorum would do that.
So a kept result is what a quorum read would return at this moment.

It matters that the voters are grantors. A write may have reached one grantor before its grant. If
a scheduler without a grant could outvote that one, it could later complete the write unnoticed.

A path inside a directory needs no read of its own if the subtree is *vacant*. The grantors include
a quorum of every replica set, and none of them has a record below its root. That is the same vote,
for all of those names at once.

What could break it
-------------------
- *A scheduler restarts, and forgets its grants.* Its journal says whether any may be in force. If
  so, it waits for a whole lease before it accepts a write.
- *The ring changes.* All grants are for one ring, and rule 3 covers the next.
- *A machine is suspended.* The holder counts from before it sent the request, on a clock that runs
  during a suspend. If the grantor's clock stops, the grantor only waits longer.
- *Clocks disagree.* Only durations are compared, and the holder gives up a tenth of the lease.
- *A recall overtakes a grant.* It also voids the request in flight.
- *Two processes have one key.* Only the process that has asked can confirm a recall.
- *A node stops, and returns its leases.* It first ends them, and never asks for another.
- *A name expires, which is no write.* A lease vouches only for names that outlive it by the clock
  of every grantor.

A provisional write is no vote, so the argument does not cover it. A scheduler recalls its own
grants before it accepts the offer of one. Those of the schedulers that are offline run out.

A machine whose clocks all stop, such as a frozen virtual machine, cannot know that time has passed.
It uses the rest of its lease when it resumes.
"""
