-- Returns the fields of `StoredActor`, with up to `count` messages.

--- @include actors/_inspection
--- @args address, count:number

local service, name, key = string.match(address, '^([^/]*)/([^/]*)/(.*)$')
return {
  call('HGET', P .. 'state:' .. service .. '/' .. name, key) or '',
  call('HGET', P .. 'problems:' .. service, address) or '',
  tonumber(call('HGET', P .. 'crashes:' .. service, address)) or 0,
  call('LLEN', P .. 'box:' .. address),
  call('LRANGE', P .. 'box:' .. address, 0, count - 1),
}
