-- Returns the page of the budget's ledger that ends at a rank.

--- @include budget/_core
--- @import fogactors.features.flows.model: PAGE
--- @args last:number

return redis.call('ZRANGE', LEDGER, last - PAGE + 1, last, 'WITHSCORES')
