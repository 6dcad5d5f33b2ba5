-- Changes the state of a dead letter.

--- @include deadletters/_index
--- @args id, generation:number, state, body, age

mark(id, generation, state, body, age)
